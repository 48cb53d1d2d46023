# orders.yaml
name: Orders
description: Exports a day's orders as order,customer,cents. Replace the sample rows with your query.
schedule: '0 1 * * *'
image: alpine
volumes: ['/tmp/shop:/data']
env: {CSV: '/data/orders-{{ .schedule.date }}.csv'}
tasks:
  export:
    outputs: {rows: {type: integer}}
    run: |
      seq 600 | awk -v OFS=, '{ print $1, $1 % 6 + 1, $1 * 10 }' >"$CSV"
      wc -l <"$CSV" >"$PISTAGE_OUTPUTS/rows"
