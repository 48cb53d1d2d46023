# digest.yaml
name: Digest
after: Revenue
image: alpine
env:
  DAY: '{{ .schedule.date }}'
  CENTS: '{{ .after.tasks.total.outputs.cents | default("unknown") }}'
run: echo "revenue of $DAY in cents is $CENTS"
