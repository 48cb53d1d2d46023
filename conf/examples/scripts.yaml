# Python scripts as steps. Their code is not a template, so they read parameters from the environment.
# A script without an image runs in the previous step's container, or else in the image for its language.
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
