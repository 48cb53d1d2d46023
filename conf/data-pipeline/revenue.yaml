# revenue.yaml
name: Revenue
schedule: '0 3 * * *'
image: alpine
volumes: ['/tmp/shop:/data']
env: {DAY: '{{ .schedule.date }}'}
tasks:
  exports:
    wait: {runs: [Orders, Customers], timeout: 4h}   # both, for this run's date
  refunds:
    wait: {every: 5s, timeout: 6h}                   # exit code 75 means "not yet"
    run: test -e "/data/refunds-$DAY.csv" || exit 75
  check:
    needs: exports
    env: {ROWS: '{{ .needs.exports.runs.Orders.tasks.export.outputs.rows }}'}
    run: test "$(wc -l <"/data/orders-$DAY.csv")" -eq "$ROWS"
  each:
    needs: [exports, refunds, check]
    matrix: {region: '{{ .needs.exports.runs.Customers.tasks.export.outputs.regions }}'}
    call: Region
    with: {region: '{{ .matrix.region.name }}', tax: '{{ .matrix.region.tax }}'}
  total:
    needs: each
    files: {in/: each.sales}
    outputs: {cents: {type: integer}}
    run: awk -F, '{ sum += $2 } END { print sum + 0 }' in/*/sales.csv >"$PISTAGE_OUTPUTS/cents"
