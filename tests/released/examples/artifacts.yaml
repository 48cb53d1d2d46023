# A cache for the next run, a test report, and an artifact for the next task.
name: Artifacts
image: alpine
tasks:
  build:
    artifacts:
      site: public/
      log: {paths: build.log, when: always, keep: 30d}
    reports: {junit: junit.xml}
    steps:
      - name: install
        run: |
          echo words >words.lock
          [ -e packages/words ] || { mkdir -p packages; echo "hello from the first run" >packages/words; }
        cache: {paths: [packages], key: packages, files: ['*.lock']}
      - name: build
        run: |
          mkdir public
          { echo '<p>'; cat packages/words; echo '</p>'; } >public/index.html
          wc -c public/index.html >build.log
      - name: test
        run: |
          grep -q hello public/index.html
          echo '<testsuite><testcase name="says hello" time="0.01"/></testsuite>' >junit.xml
  publish:
    needs: [build]
    files: {site/: build.site}
    steps:
      - name: publish
        run: cat site/index.html
