-- Migrates from schema 13. 0.7.0 must refuse this state: it would ignore the rules in its plans.
CREATE INDEX run_by_scheduled_time ON run (project, name, IIF(json_valid(plan), json_extract(plan, '$.scheduled.at'), NULL))
  WHERE IIF(json_valid(plan), json_extract(plan, '$.scheduled.at'), NULL) IS NOT NULL;
