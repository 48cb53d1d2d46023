"""Generates pipelines whose tasks pass data in every way that a later task can name."""

from random import Random
from typing import Any

from pistage.core.plans.builds import ENGINE_IMAGE

#: Prints the files under /app with their modes, owners, link targets and contents.
LIST_FILES = "find /app | sort | xargs stat -c '%N %a %u'; find /app -type f | sort | xargs cat"
_SEEN = '>"$PISTAGE_OUTPUTS/seen"'
_INSTRUCTIONS = (
    "RUN echo WORD >/app/WORD",
    "RUN ln -s /bin/sh /app/WORD && rm -f /app/first",
    "COPY --chown=7 --chmod=705 source /app/WORD",
    "COPY --link source /app/WORD",
    "COPY --from=stage /staged /app/WORD",
    "WORKDIR /app/WORD",
    "ENV WORD=1",
    "RUN --mount=type=cache,target=/cache touch /cache/WORD",
    "RUN --mount=type=secret,id=key (cat /run/secrets/key || true) | wc -c >/app/WORD",
)
USES = ("image", "service", "from", "docker", "volume", "artifact")
SECRETS = {"upload-token": "open sesame", "ssh-key": "the second, longer secret"}


def building(dockerfile: str, source: str = "1", **build: Any) -> dict[str, Any]:
    """Return a task that builds a Dockerfile, whose context has the file `source`."""
    write = 'printf %s "$TEXT" >Dockerfile; echo "$SOURCE" >source'
    return {"steps": [{"run": write, "env": {"TEXT": dockerfile, "SOURCE": source}}, {"build": build or True}]}


def reading(task: str, command: str = LIST_FILES) -> dict[str, Any]:
    """Return a task that runs `command` in the image of another, and outputs what it prints as `seen`."""
    return {"needs": task, "image": image_of(task), "outputs": ["seen"], "run": f"({command}) {_SEEN}"}


def image_of(task: str) -> str:
    return f"{{{{ .needs.{task}.outputs.image }}}}"


def a_dockerfile(rng: Random, base: str = "alpine:3") -> str:
    lines = [
        f"FROM {base} AS stage",
        "RUN echo staged >/staged",
        f"FROM {base}",
        "RUN mkdir -p /app; echo 1 >/app/first",
    ]
    return "\n".join(lines + [one.replace("WORD", f"w{rng.getrandbits(32)}") for one in rng.sample(_INSTRUCTIONS, 5)])


def generated_pipeline(seed: int) -> dict[str, Any]:
    """Return a pipeline that builds an image and uses it in three ways. Any two consecutive seeds cover all ways."""
    rng, tasks = Random(seed), {}

    def build(base: str) -> dict[str, Any]:
        secret = rng.choice([None, *SECRETS])
        return building(a_dockerfile(rng, base), str(seed), **{"secrets": {"key": secret}} if secret else {})

    tasks[last := "base"] = build("alpine:3")
    for use in rng.sample(USES[seed % 2 :: 2], 3):
        task = tasks[f"by_{use}"] = reading(last)
        match use:
            case "image":
                task["matrix"] = {"n": list(range(rng.randint(1, 2)))}
            case "service":
                serve = ["sh", "-c", f"({LIST_FILES}) >/tmp/list; exec httpd -f -p 8000 -h /tmp"]
                web = {"image": image_of(last), "command": serve, "health": "wget -qO- 127.0.0.1:8000/list"}
                task |= {"image": "alpine", "services": {"web": web}, "run": f"wget -qO- web:8000/list {_SEEN}"}
            case "from":
                tasks["derived"] = build(image_of(last)) | {"needs": last}
                task |= reading(last := "derived")
            case "docker":
                task |= {"image": ENGINE_IMAGE, "docker": True, "env": {"IMAGE": image_of(last), "LIST": LIST_FILES}}
                task["run"] = f'docker run --network none "$IMAGE" sh -c "$LIST" {_SEEN}'
            case "volume":  # it starts with the image's files
                task["volumes"] = ["data:/app"]
                tasks["after_volume"] = task | {"needs": "by_volume", "image": "alpine"}
            case "artifact":
                task |= {"run": f"({LIST_FILES}) | tee list {_SEEN}", "artifacts": {"list": "list"}}
                after = reading("by_artifact", "cat in/list") | {
                    "image": "alpine",
                    "files": {"in/": "by_artifact.list"},
                }
                tasks["after_artifact"] = after
    return {"name": f"Seed {seed}", "tasks": tasks}


def installing_pipeline() -> dict[str, Any]:
    """Return a pipeline in which three successive tasks list and then damage the same two large artifacts."""
    install = (
        "for d in kept new; do mkdir -p $d/a; seq 800000 >$d/a/f; ln -s /bin $d/l; touch -t 200101010000 $d/a/f; done"
    )
    artifacts = {"kept": {"paths": "kept", "touch": False}, "new": {"paths": "new", "step": "install"}}
    steps = [{"name": "install", "run": install}, {"run": "rm -r new"}]
    tasks: dict[str, Any] = {"install": {"steps": steps, "artifacts": artifacts}}
    look = "find . | sort | xargs stat -c '%N %a %u'; md5sum */a/f; find . -mtime +1"
    for name in ("first", "second", "third"):
        run = f"({look}) {_SEEN}; echo | tee -a */a/f; mv kept/a b; rm -r new"
        tasks[name] = {"needs": [*tasks], "files": ["install.kept", "install.new"], "outputs": ["seen"], "run": run}
    return {"name": "Installed", "tasks": tasks}
