# Extract, transform and load tasks that share files in a volume, with a cleanup that always runs.
name: ETL
env:
  DAY: '{{ .day }}'
volumes:
  - name: lake
tasks:
  extract:
    image: alpine
    retry:
      limit: 3
      backoff: {initial: 2s, factor: 2, max: 30s}
      on: [failure, lost, pull]
    volumes: ['lake:/lake']
    steps:
      - name: orders
        run: |
          for number in 1 2 3 4 5 6; do
            echo "$number,$((number * 7)),$DAY"
          done > /lake/orders.csv
        async: true
      - name: customers
        run: |
          for number in 1 2 3; do
            echo "$number,customer $number"
          done > /lake/customers.csv
  transform:
    needs: [extract]
    image: alpine
    volumes: ['lake:/lake']
    steps:
      - name: totals
        run: awk -F , '{ sum += $2 } END { print "total," sum }' /lake/orders.csv | tee /lake/totals.csv
  load:
    needs: [transform]
    image: alpine
    volumes: ['lake:/lake:ro']
    steps:
      - name: publish
        run: cat /lake/totals.csv
      - name: sample
        when: .verbose
        run: head -n 3 /lake/orders.csv
  clean-up:
    needs: [load]
    when: always
    image: alpine
    volumes: ['lake:/lake']
    steps:
      - run: rm -f /lake/*.csv
with:
  day: '2024-01-01'
  verbose: false
