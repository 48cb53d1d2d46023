"""A pipeline that reads the directories of matrix jobs whose values start with a dot, by both of their names."""

#: Each task that receives the files passes only if it sees the right names.
DOTTED_JOBS = """
name: Dotted
image: alpine
retry: 0
tasks:
  make:
    matrix: {target: [.NET8, .NET9, ./a, ..., linux]}
    artifacts: {app: app}
    run: echo "$PISTAGE_MATRIX_TARGET" >app
  hidden:
    needs: make
    files: {in/: make.app}
    run: |
      grep -x .NET8 in/.NET8/app
      test "$(cat in/.%2Fa/app in/.../app)" = "$(cat in/%2E%2Fa/app in/%2E../app)"
      test "$(ls in | wc -l) $(ls -A in | wc -l)" = '5 8'
  visible:
    needs: make
    files: {in/: make.app}
    run: grep NET8 in/%2ENET8/app && test "$(ls -A in | wc -l)" = 5
  counterpart:
    needs: make
    matrix: {target: [.NET8, .NET9]}
    files: {./: make.app}
    run: grep -x "$PISTAGE_MATRIX_TARGET" "$PISTAGE_MATRIX_TARGET/app"
  linked:
    needs: make
    files: {in/: make.app}
    run: test "$(readlink in/.NET9) $(find in -name app | wc -l)" = '%2ENET9 5'
"""
