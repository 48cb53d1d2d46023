# customers.yaml
name: Customers
description: Exports the customers as customer,region, and lists the regions with their tax in percent.
schedule: '0 2 * * *'
image: alpine
volumes: ['/tmp/shop:/data']
env: {CSV: '/data/customers-{{ .schedule.date }}.csv'}
tasks:
  export:
    outputs: {regions: {type: list}}
    run: |
      printf '%s\n' 1,eu 2,eu 3,eu 4,us 5,us 6,asia >"$CSV"
      cat >"$PISTAGE_OUTPUTS/regions" <<'END'
      [{"name": "eu", "tax": 20}, {"name": "us", "tax": 0}, {"name": "asia", "tax": 10}]
      END
