# A step with a database service. The step starts when the database is healthy.
name: With a Database
tasks:
  main:
    services:
      db:
        image: postgres:16-alpine
        env: {POSTGRES_PASSWORD: example}
        health:
          command: pg_isready -h 127.0.0.1 -U postgres  # without -h, a temporary server answers too early
          interval: 1s
          retries: 60
    steps:
      - image: postgres:16-alpine
        env: {PGPASSWORD: example}
        run: psql -h db -U postgres -c 'select version()'
