# A static matrix, and a dynamic matrix built from the output of another task.
name: Matrix
image: alpine
tasks:
  list:
    outputs: {tables: {type: list, max_items: 100}}
    steps:
      - name: find the tables
        run: printf 'customers\norders\nproducts\n' >"$PISTAGE_OUTPUTS/tables"
  load:
    needs: [list]
    matrix:
      table: '{{ .needs.list.outputs.tables }}'
      region: [north, south]
      exclude: [{table: products, region: south}]
    max_parallel: 3
    outputs: {rows: {type: integer}}
    steps:
      - name: count
        run: |
          echo "$PISTAGE_MATRIX_TABLE in the $PISTAGE_MATRIX_REGION"
          echo "${#PISTAGE_MATRIX_TABLE}" >"$PISTAGE_OUTPUTS/rows"
  summary:
    needs: [load]
    when: always
    env:
      LEGS: '{{ .needs.load.legs | tojson }}'
    steps:
      - name: report
        run: echo "$LEGS"
