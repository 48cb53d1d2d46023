"""Records the container image digests that attempts use.

The first digest that a matrix job reports applies to all jobs of that matrix.
"""

from __future__ import annotations

import json
from typing import Final

from pistage.core import codec, limits
from pistage.core.attempt_events import ImageResolved
from pistage.core.machine.outcome import Transaction

# Given an attempt's id and an image name, selects the shared digest that a job of the same matrix has recorded.
# The joins go from that attempt (`asking`) to its task (`own`), to the jobs of the same matrix (`job`, with an equal
# `leg_of`), to their attempts, and to the images of those attempts.
#
# `attempt.images` is JSON such as `{"python:3.13": ["sha256:…", true]}`. For each image, `$[0]` is the digest, and
# `$[1]` says whether the matrix shares it.
#
# A job that a retry took over from an earlier run counts too, with its attempts in that run (`kept_from`). A job with
# a result from the `reuse` setting has a `kept_position`. It does not count, because it can be arbitrarily old.
_OF_MATRIX: Final = """
SELECT json_extract(image.value, '$[0]')
FROM attempt AS asking JOIN task AS own USING (run_id, position)
CROSS JOIN task AS job ON job.run_id = own.run_id AND job.leg_of = own.leg_of AND job.kept_position IS NULL
CROSS JOIN attempt ON attempt.run_id = COALESCE(job.kept_from, job.run_id) AND attempt.position = job.position
CROSS JOIN json_each(attempt.images) AS image
WHERE asking.id = ? AND image.key = ? AND json_extract(image.value, '$[1]')
ORDER BY job.position, attempt.number LIMIT 1
"""


def record_image(tx: Transaction, event: ImageResolved) -> str:
    """Record the digest of a container image that an attempt uses, and return that digest.

    If the jobs of a matrix share the image, the first digest that any job reported is used. The result is "" if the
    image has no digest.
    """
    digest = event.digest
    if event.is_shared:
        recorded = tx.db.execute(_OF_MATRIX, (event.attempt_id, event.name)).fetchone()
        if recorded is not None:
            (digest,) = recorded
    (stored,) = tx.db.execute("SELECT images FROM attempt WHERE id = ?", (event.attempt_id,)).fetchone()
    is_shared = event.is_shared and bool(digest)
    images = json.loads(stored or "{}") | {event.name: [digest, is_shared]}
    if len(images) <= limits.PLAN_STEPS_MAX + limits.SERVICES_MAX:  # each step or service has at most one image
        tx.db.execute("UPDATE attempt SET images = ? WHERE id = ?", (codec.canonical_json(images), event.attempt_id))
    return digest
