# Python in a pipeline: scripts for their own interpreter, which no template and no shell ever sees. Parameters are in the
# environment. A script without an image runs in the container of the step before it, else in its language's own.
name: Scripts
with: {count: 3}
tasks:
  main:
    - name: write numbers
      language: python
      args: [numbers.txt]
      script: |
        import os, sys
        with open(sys.argv[1], "w") as file:
            for number in range(int(os.environ["PISTAGE_PARAM_COUNT"])):
                print(f"{number} {{{number * number}}}", file=file)
    - name: add them up
      file: add.py
      script: |
        print(sum(int(line.split()[0]) for line in open("numbers.txt")))
