# region.yaml
name: Region
image: alpine
with: {region: eu, tax: 0}
volumes: ['/tmp/shop:/data']
env: {DAY: '{{ .schedule.date }}', REGION: '{{ .region }}', TAX: '{{ .tax }}'}
tasks:
  transform:
    artifacts: {sales: sales.csv}
    run: |
      awk -F, -v region="$REGION" -v tax="$TAX" '
        FILENAME ~ /customers/ { home[$1] = $2; next }
        FILENAME ~ /refunds/ { refunded[$1] = 1; next }
        home[$2] == region && !refunded[$1] { printf "%s,%d\n", $1, $3 * (100 + tax) / 100 }
      ' "/data/customers-$DAY.csv" "/data/refunds-$DAY.csv" "/data/orders-$DAY.csv" >sales.csv
  load:
    needs: transform
    files: [transform.sales]
    concurrency: {group: warehouse, limit: 2}        # across all regions and runs
    run: cp sales.csv "/data/sales-$DAY-$REGION.csv"
