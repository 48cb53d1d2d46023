# A step with a database service. The step starts when the database is healthy.
name: With a Database
tasks:
  main:
    services:
      db:
        image: postgres:16-alpine
        env: {POSTGRES_PASSWORD: example}
        health:
          command: pg_isready -U postgres
          interval: 1s
          retries: 60
    steps:
      - image: postgres:16-alpine
        env: {PGPASSWORD: example}
        run: psql -h db -U postgres -c 'select version()'
