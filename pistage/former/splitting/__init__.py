"""The partial retries of `split.retry: failed` in 0.5.0. Current code always retries the whole job."""
