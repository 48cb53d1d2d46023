# Extract, transform and load tasks that pass files as artifacts, with a cleanup that always runs.
name: ETL
env:
  DAY: '{{ .day }}'
tasks:
  extract:
    image: alpine
    retry:
      limit: 3
      backoff: {initial: 2s, factor: 2, max: 30s}
      on: [failure, lost, pull]
    artifacts: {tables: '*.csv'}
    steps:
      - name: orders
        run: |
          for number in 1 2 3 4 5 6; do
            echo "$number,$((number * 7)),$DAY"
          done > orders.csv
        async: true
      - name: customers
        run: |
          for number in 1 2 3; do
            echo "$number,customer $number"
          done > customers.csv
  transform:
    needs: [extract]
    image: alpine
    files: [extract.tables]
    artifacts: {totals: totals.csv}
    steps:
      - name: totals
        run: awk -F , '{ sum += $2 } END { print "total," sum }' orders.csv | tee totals.csv
  load:
    needs: [extract, transform]
    image: alpine
    files: [extract.tables, transform.totals]
    steps:
      - name: publish
        run: cat totals.csv
      - name: sample
        when: .verbose
        run: head -n 3 orders.csv
  clean-up:
    needs: [load]
    when: always
    image: alpine
    steps:
      - run: echo "dropping the staging tables of $DAY"
with:
  day: '2024-01-01'
  verbose: false
