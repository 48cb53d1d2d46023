"""The project of `scripts/bench push`: an npm workspace of four TypeScript services that ship in one image."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from pathlib import Path

from benches.push_site import write_file

PACKAGES = ("billing", "catalog", "orders", "stock")
#: The npm scripts of each package. They are independent, and `build` leaves `packages/PACKAGE/dist`.
SCRIPTS = ("build", "test")
MANIFESTS = ["package.json", "package-lock.json", "packages/*/package.json"]
INSTALL = "npm ci --prefer-offline --no-audit --no-fund"
#: Only packages that were published before this date enter the lock file, so it is the same every time.
LOCK = "npm install --package-lock-only --no-audit --no-fund --before=2025-09-01"
_DEPENDENCIES = {"fastify": "5.5.0", "zod": "3.25.76"}
_TOOLS = {"@types/node": "20.19.11", "typescript": "5.9.2", "vitest": "3.2.4"}
#: Rollup's native build needs a library that the Node image of `scripts/engine` lacks.
_OVERRIDES = {"rollup": "npm:@rollup/wasm-node@4.50.0"}
_COMPILER = {"strict": True, "target": "es2022", "module": "nodenext", "outDir": "dist", "skipLibCheck": True}
#: `@N` stands for the number of the module.
_MODULE = """\
import type { FastifyInstance } from "fastify";
import { z } from "zod";

const Line = z.object({ sku@N: z.string().min(1), cents: z.number().int(), count: z.number().int().positive() });
export const Order = z.object({ customer: z.string().email(), lines: z.array(Line).nonempty() });

export function total(order: z.infer<typeof Order>): number {
  return order.lines.reduce((sum, line) => sum + line.cents * line.count, @N);
}

export function routes(app: FastifyInstance): FastifyInstance {
  return app.post("/orders/@N", async (request, reply) => {
    const order = Order.safeParse(request.body);
    return order.success ? { total: total(order.data) } : reply.code(400).send(order.error.flatten());
  });
}
"""
_TEST = """\
import Fastify from "fastify";
import { expect, test } from "vitest";
import { routes } from "../src/module@N.js";

test.each(Array.from({ length: 20 }, (_, count) => count))("an order of %i items", async (count) => {
  const payload = { customer: "a@example.org", lines: [{ sku@N: "a", cents: 250, count }] };
  const answer = await routes(Fastify()).inject({ method: "POST", url: "/orders/@N", payload });
  expect([answer.statusCode, answer.json().total]).toEqual(count ? [200, 250 * count + @N] : [400, undefined]);
});
"""
#: No two projects share a cached layer, because each has its own PROJECT. The image prints each package's revision.
_DOCKERFILE = """\
FROM {image}
WORKDIR /app
ARG PROJECT={project}
COPY package.json package-lock.json ./
{manifests}
RUN {install} --omit=dev && rm -r /root/.npm
COPY out out
CMD for package in out/*; do node $package/revision.js; done
"""


class Project:
    """A working tree. `revisions` counts the changes to each package."""

    def __init__(self, directory: Path, image: str, modules: int) -> None:
        self.directory, self.image, self.revisions = directory, image, dict.fromkeys(PACKAGES, 0)
        self.name = f"shop-{secrets.token_hex(4)}"
        manifests = "\n".join(f"COPY packages/{name}/package.json packages/{name}/" for name in PACKAGES)
        self.write(
            "Dockerfile", _DOCKERFILE.format(image=image, project=self.name, manifests=manifests, install=INSTALL)
        )
        self.write(".dockerignore", ".git\nnode_modules\n")
        root = {"name": "shop", "workspaces": ["packages/*"], "devDependencies": _TOOLS, "overrides": _OVERRIDES}
        self.write("package.json", root)
        for name in PACKAGES:
            manifest = {"name": f"@shop/{name}", "version": "1.0.0", "type": "module", "dependencies": _DEPENDENCIES}
            self.write(f"packages/{name}/package.json", manifest | {"scripts": {"build": "tsc", "test": "vitest run"}})
            self.write(f"packages/{name}/tsconfig.json", {"compilerOptions": _COMPILER, "include": ["src"]})
            for number in map(str, range(modules)):
                self.write(f"packages/{name}/src/module{number}.ts", _MODULE.replace("@N", number))
                self.write(f"packages/{name}/test/module{number}.test.ts", _TEST.replace("@N", number))

    def write(self, path: str, content: object) -> None:
        write_file(self.directory / path, content)

    def change(self, packages: Iterable[str]) -> None:
        """Change the README, and the sources of these packages."""
        self.write("README.md", secrets.token_hex())
        for name in packages:
            self.edit(name)

    def edit(self, name: str) -> None:
        """Change one line of a package's sources."""
        self.revisions[name] += 1
        self.write(f"packages/{name}/src/revision.ts", f'console.log("{self.name}/{name}/{self.revisions[name]}");')

    def expected_output(self) -> list[str]:
        """Return the lines that an image of the current sources prints."""
        return [f"{self.name}/{name}/{revision}" for name, revision in self.revisions.items()]


def command_of(script: str, package: str) -> str:
    return f"npm run {script} --workspace packages/{package}"


def inputs_of(package: str) -> list[str]:
    """Return the patterns of the files that a package's scripts read."""
    return [*MANIFESTS, f"packages/{package}/**"]
