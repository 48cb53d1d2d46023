from tests.support.cli.fixtures import clean_environment, master, new_master, pistage
from tests.support.cli.served_master import served, verb

__all__ = ["clean_environment", "master", "new_master", "pistage", "served", "verb"]
