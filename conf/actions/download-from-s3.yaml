# Downloads a file or everything below a path from Amazon S3, or a store that speaks its protocol. Use it for data that a
# run begins with.
#
#   name: Fetch Data
#   image: alpine
#   workspace: shared
#   secrets: {AWS_ACCESS_KEY_ID: store-key-id, AWS_SECRET_ACCESS_KEY: store-key}
#   tasks:
#     main:
#       - dep: Download from S3
#         with: {source: 's3://shop-data/birds', target: birds, region: eu-central-1}
#       - image: alpine
#         run: ls birds
name: Download from S3
effects: false
description: >-
  Downloads a file or everything below a path from Amazon S3 or a compatible store. AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
  must hold an access key, plus AWS_SESSION_TOKEN for temporary credentials.
image: rclone/rclone:1.75.1
workspace: shared
inputs:
  source: {required: true, pattern: '^s3://[^/]+', description: 'what to download, as `s3://bucket/path`'}
  target: {required: true, min_length: 1, description: 'the file or directory to write; in a directory that ends with `/`, a file keeps its name'}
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
  source=${PISTAGE_PARAM_SOURCE#s3://} target=$PISTAGE_PARAM_TARGET
  case $target in /*) ;; *) target=./$target ;; esac # a colon would make it a store
  if [ -z "$(rclone lsf --recursive --files-only -- ":s3:$source" | head -n 1)" ]; then
    printf 'there is nothing at s3://%s\n' "$source" >&2
    exit 1
  fi
  case $target in */) verb=copy ;; *) verb=copyto ;; esac
  # A file of the same size may have changed though its time has not, and some objects have no checksum: both are asked.
  rclone "$verb" -- ":s3:$source" "$target"
  rclone "$verb" --checksum -- ":s3:$source" "$target"
  printf 'downloaded s3://%s\n' "$source"
