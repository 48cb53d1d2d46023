from tests.support.cli.fixtures import clean_environment, master, new_master, pistage
from tests.support.macos.laptop import mac_path

__all__ = ["clean_environment", "mac_path", "master", "new_master", "pistage"]
