# A first pipeline with two tasks that run in order. It works with or without containers.
name: Hello
with:
  who: world                        # a parameter; override it with --with who=you
tasks:
  greet:                            # a task: its steps run in order, in one container
    - name: say hello
      image: alpine
      run: echo hello, {{ .who | q }}
    - name: say when
      run: date
  count:
    needs: [greet]                  # without this, both tasks run in parallel
    steps:
      - name: to three
        image: alpine
        run: |
          for number in 1 2 3; do
            echo "$number"
            sleep 0.5
          done
