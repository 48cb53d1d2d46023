# Uploads a file or directory to Amazon S3, or a store that speaks its protocol. Use it for what is to stay after the run:
# reports, backups, packages. Files that are there already and have not changed are skipped.
#
#   name: Keep
#   image: alpine
#   workspace: shared
#   secrets: {AWS_ACCESS_KEY_ID: store-key-id, AWS_SECRET_ACCESS_KEY: store-key}
#   tasks:
#     main:
#       - run: mkdir report && date >report/today.txt
#       - dep: Upload to S3
#         with: {source: report, target: 's3://shop-reports/daily', region: eu-central-1}
name: Upload to S3
effects: true
description: >-
  Uploads a file or directory to Amazon S3 or a compatible store. AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY must hold an access
  key, plus AWS_SESSION_TOKEN for temporary credentials.
image: rclone/rclone:1.75.1
workspace: shared
inputs:
  source: {required: true, min_length: 1, description: 'a file or a directory; symbolic links in it are reported and skipped'}
  target: {required: true, pattern: '^s3://[^/]+', description: 'the destination, as `s3://bucket/path`; below a path that ends with `/`, a file keeps its name'}
  region: {default: '', description: 'the region; defaults to AWS_REGION, AWS_DEFAULT_REGION or `us-east-1`'}
  endpoint: {default: '', pattern: '^(https?://.+)?$', description: 'the endpoint URL of an S3-compatible store'}
run: |
  for name in AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY; do
    if eval "[ -z \"\${$name:-}\" ]"; then
      echo "$name is not set: pass the object store's credential with 'secrets' in this step" >&2
      exit 1
    fi
  done
  export RCLONE_CONFIG=/dev/null RCLONE_S3_ENV_AUTH=true RCLONE_S3_NO_CHECK_BUCKET=true
  if [ -n "$PISTAGE_PARAM_ENDPOINT" ]; then
    export RCLONE_S3_PROVIDER=Other RCLONE_S3_ENDPOINT="$PISTAGE_PARAM_ENDPOINT"
  else
    export RCLONE_S3_PROVIDER=AWS
  fi
  export RCLONE_S3_REGION="${PISTAGE_PARAM_REGION:-${AWS_REGION:-${AWS_DEFAULT_REGION:-us-east-1}}}"
  source=$PISTAGE_PARAM_SOURCE target=${PISTAGE_PARAM_TARGET#s3://}
  case $source in /*) ;; *) source=./$source ;; esac # a colon would make it a store
  if [ -z "$(rclone lsf --recursive --files-only --skip-links -- "$source" | head -n 1)" ]; then
    printf 'there is no file to upload in %s\n' "$PISTAGE_PARAM_SOURCE" >&2
    exit 1
  fi
  case $target in */ | "${target%%/*}") verb=copy ;; *) verb=copyto ;; esac
  # A file of the same size may have changed though its time has not, and some objects have no checksum: both are asked.
  rclone "$verb" -- "$source" ":s3:$target"
  rclone "$verb" --checksum --skip-links -- "$source" ":s3:$target"
  printf 'uploaded to s3://%s\n' "$target"
