# Checks that files are valid CSV: the same number of fields in every line, and the columns that you name. Use it before
# a step that would load them halfway. Every error has its file and line.
#
#   name: Check CSV
#   image: alpine
#   workspace: shared
#   tasks:
#     main:
#       - run: printf 'id,name\n7,Ada\n' >people.csv
#       - dep: Validate CSV
#         with: {files: [people.csv], columns: [id, name], unique: [id], filled: [name]}
name: Validate CSV
effects: false
description: Checks that files are valid CSV, with the columns and values that you ask for.
image: python:3.12-alpine
workspace: shared
inputs:
  files: {type: list, required: true, min_items: 1, description: 'files, or patterns such as `data/**/*.csv`'}
  columns: {type: list, default: [], description: the required column names}
  filled: {type: list, default: [], description: columns that must not be empty}
  unique: {type: list, default: [], description: columns whose values must be unique within a file}
  least: {type: integer, min: 0, default: 0, description: the minimum number of data rows}
  delimiter: {default: ',', description: 'the field delimiter: one character, or `tab`'}
language: python
script: |
  import csv, glob, json, os, sys

  def given(name):
      return json.loads(os.environ[f"PISTAGE_PARAM_{name.upper()}"])

  delimiter = {"tab": "\t"}.get(os.environ["PISTAGE_PARAM_DELIMITER"], os.environ["PISTAGE_PARAM_DELIMITER"])
  if len(delimiter) != 1 or delimiter in '"\r\n':
      sys.exit("the delimiter must be one character, or tab")
  csv.field_size_limit(1 << 30)
  SHOWN = 100  # errors of a file: a wrong delimiter is one in every line

  def errors_in(file):
      with open(file, encoding="utf-8-sig", newline="") as text:
          rows = csv.reader(text, delimiter=delimiter, strict=True)
          heading = next(rows, None)
          if not heading:
              yield 1, "the file is empty" if heading is None else "the first line is empty"
              return
          absent = [name for name in dict.fromkeys(given("columns") + given("filled") + given("unique")) if name not in heading]
          if absent:
              yield 1, f"there is no column {', '.join(absent)}; there are {', '.join(heading)}"
              return
          filled = [(name, heading.index(name)) for name in given("filled")]
          seen = {name: {} for name in given("unique")}
          count = 0
          for row in rows:
              if not row:
                  continue
              count += 1
              if len(row) != len(heading):
                  yield rows.line_num, f"{len(row)} fields instead of {len(heading)}"
                  continue
              yield from ((rows.line_num, f"{name} is empty") for name, place in filled if not row[place].strip())
              for name, values in seen.items():
                  first = values.setdefault(row[heading.index(name)], rows.line_num)
                  if first != rows.line_num:
                      yield rows.line_num, f"{name} is as in line {first}"
          if count < given("least"):
              yield rows.line_num, f"{count} lines below the first, instead of at least {given('least')}"

  wrong = count = 0
  for pattern in given("files"):
      found = [pattern] if os.path.exists(pattern) else sorted(glob.glob(pattern, recursive=True))
      found = list(filter(os.path.isfile, found))
      if not found:
          wrong += 1
          print(f"{pattern}: no such file", file=sys.stderr)
      for file in found:
          count += 1
          here = 0
          try:
              for line, message in errors_in(file):
                  here += 1
                  if here <= SHOWN:
                      print(f"{file}:{line}: {message}", file=sys.stderr)
          except (OSError, UnicodeError, csv.Error) as error:
              here += 1
              print(f"{file}: {error}", file=sys.stderr)
          if here > SHOWN:
              print(f"{file}: {here - SHOWN} more errors", file=sys.stderr)
          wrong += here
  if wrong:
      sys.exit(f"errors: {wrong}")
  print(f"valid files: {count}")
