# A first pipeline: two groups, one after the other. `pistage run` runs it, with or without containers.
name: Hello
with:
  who: world                        # a parameter; another value: --with who=you
tasks:
  greet:                            # a group: its steps run in order, in one container
    - name: say hello
      image: alpine
      run: echo hello, {{ .who | q }}
    - name: say when
      run: date
  count:
    needs: [greet]                  # without this both groups run at once
    steps:
      - name: to three
        image: alpine
        run: |
          for number in 1 2 3; do
            echo "$number"
            sleep 0.5
          done
