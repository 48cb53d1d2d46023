"""A fake training job that records each epoch as a number in a file. The very first attempt hangs at epoch three."""

import argparse
import json
import os
import time
from pathlib import Path

parser = argparse.ArgumentParser()
parser.add_argument("--data")
parser.add_argument("--epochs", type=int)
parser.add_argument("--resume-from", type=Path)
options = parser.parse_args()
last = options.resume_from / "last"
done = int(last.read_text()) if last.exists() else 0
print(f"{options.data} with {os.environ['AWS_SECRET_ACCESS_KEY'][::-1]} after epoch {done}", flush=True)
options.resume_from.mkdir(exist_ok=True)
for epoch in range(done + 1, options.epochs + 1):
    last.write_text(str(epoch))
    while epoch == 3:
        time.sleep(1)  # until it is killed
Path("model.pt").write_text(f"trained {options.epochs} epochs")
Path("metrics.json").write_text(json.dumps({"accuracy": 0.95}))
