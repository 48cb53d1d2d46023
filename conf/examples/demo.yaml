# A DAG of four tasks, two of which run in parallel. It needs only a shell.
name: Demo
tasks:
  prepare:
    - name: say hello
      image: alpine
      run: |
        echo "hello, {{ .who }}"
        echo "this is $(uname -s), $(date -u +%H:%M:%S) UTC"
    - name: make input
      run: |
        for number in 1 2 3; do
          echo "input $number"
          sleep 0.2
        done
  build:
    needs: [prepare]
    image: alpine
    steps:
      - name: compile
        run: |
          for file in main.c parse.c print.c; do
            echo "compiling $file"
            sleep 0.3
          done
      - name: link
        run: echo "linked 3 objects"
  test:
    needs: [prepare]
    image: alpine
    steps:
      - name: unit tests
        run: |
          for number in 1 2 3 4; do
            echo "test $number ok"
            sleep 0.25
          done
          echo "a line of warning, on stderr" >&2
  report:
    needs: [build, test]
    image: alpine
    steps:
      - name: summary
        run: |
          echo "built and tested at once"
          sleep 0.2
          echo "done, {{ .who }}"
with:
  who: world
