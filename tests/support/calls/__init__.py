"""Generated pipelines with `call`, their model, and a cluster without processes that runs them."""
