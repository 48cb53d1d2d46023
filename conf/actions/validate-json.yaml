# Checks that files are valid JSON and, with a schema, that they say what they should. Use it before a step that would
# load them halfway. Every error has its file, and its line or its place in the document.
#
#   name: Check JSON
#   image: alpine
#   workspace: shared
#   tasks:
#     main:
#       - run: mkdir -p data && echo '{"id":7}' >data/one.json
#       - dep: Validate JSON
#         with: {files: ['data/*.json']}
name: Validate JSON
effects: false
description: Checks that files are valid JSON, and match a JSON Schema if one is given.
image: python:3.12-alpine
workspace: shared
inputs:
  files: {type: list, required: true, min_items: 1, description: 'files, or patterns such as `data/**/*.json`'}
  lines: {type: boolean, default: false, description: 'whether each line is a document, as in `.jsonl`'}
  schema: {default: '', description: 'a file with a JSON Schema of draft 4, 6 or 7; the package fastjsonschema is installed for it'}
tasks:
  main:
    - name: syntax
      language: python
      script: |
        import glob, json, os, sys
        from pathlib import Path

        def documents(file, lines):
            text = Path(file).read_text(encoding="utf-8-sig")
            return enumerate(text.removesuffix("\n").split("\n"), 1) if lines else [(1, text)]

        def refuse(word):
            raise ValueError(f"{word} is not JSON")

        wrong = count = 0
        for pattern in json.loads(os.environ["PISTAGE_PARAM_FILES"]):
            found = [pattern] if os.path.exists(pattern) else sorted(glob.glob(pattern, recursive=True))
            found = list(filter(os.path.isfile, found))
            if not found:
                wrong += 1
                print(f"{pattern}: no such file", file=sys.stderr)
            for file in found:
                count += 1
                try:
                    for line, text in documents(file, os.environ["PISTAGE_PARAM_LINES"] == "true"):
                        try:
                            json.loads(text, parse_constant=refuse)
                        except json.JSONDecodeError as error:
                            wrong += 1
                            print(f"{file}:{line + error.lineno - 1}:{error.colno}: {error.msg}", file=sys.stderr)
                        except (ValueError, RecursionError) as error:
                            wrong += 1
                            print(f"{file}:{line}: {error}", file=sys.stderr)
                except (OSError, UnicodeError) as error:
                    wrong += 1
                    print(f"{file}: {error}", file=sys.stderr)
        if wrong:
            sys.exit(f"errors: {wrong}")
        print(f"valid files: {count}")
    - name: schema
      when: .schema != ''
      language: python
      requirements: [fastjsonschema==2.21.1]
      script: |
        import glob, json, os, re, sys
        from pathlib import Path

        import fastjsonschema

        LATER = r'"(prefixItems|unevaluated(?:Items|Properties)|dependent(?:Required|Schemas)|m..Contains|\$\w+Ref)"\s*:'
        try:
            schema = Path(os.environ["PISTAGE_PARAM_SCHEMA"]).read_text(encoding="utf-8-sig")
            if later := re.search(LATER, schema):
                raise ValueError(f"{later[1]} came after draft 7, and would not be checked")
            check = fastjsonschema.compile(json.loads(schema), use_default=False)
        except (OSError, ValueError, fastjsonschema.JsonSchemaDefinitionException) as error:
            sys.exit(f"the schema {os.environ['PISTAGE_PARAM_SCHEMA']} cannot be used: {error}")
        wrong = 0
        for pattern in json.loads(os.environ["PISTAGE_PARAM_FILES"]):
            found = [pattern] if os.path.exists(pattern) else sorted(glob.glob(pattern, recursive=True))
            for file in filter(os.path.isfile, found):
                text = Path(file).read_text(encoding="utf-8-sig")
                parts = text.removesuffix("\n").split("\n") if os.environ["PISTAGE_PARAM_LINES"] == "true" else [text]
                for line, part in enumerate(parts, 1):
                    try:
                        check(json.loads(part))
                    except fastjsonschema.JsonSchemaException as error:
                        wrong += 1
                        print(f"{file}:{line}: {error}" if len(parts) > 1 else f"{file}: {error}", file=sys.stderr)
        if wrong:
            sys.exit(f"documents that do not fit the schema: {wrong}")
        print("all fit the schema")
