"""Tests of the predefined actions (built-in reusable steps) that call deployment and image build tools.

They use the real Ansible, and stubs for Terraform, dbt and Helm.
"""

from __future__ import annotations

import json

import pytest

from pistage.predefined import predefined_actions
from tests.support.core.definition.documents import plan_of
from tests.support.predefined.machine import Machine

pytestmark = [pytest.mark.action_tools, pytest.mark.ssh]


@pytest.fixture
def ansible(machine: Machine) -> Machine:
    machine.env |= {"SSH_PRIVATE_KEY": "a PRIVATE KEY", "SSH_KNOWN_HOSTS": "the known hosts"}
    machine.stand_in("ssh", 'printf "%s\\n" "$@" >>words')
    tasks = [{"raw": "true", "tags": ["deploy"]}]
    machine.write("site.yml", json.dumps([{"hosts": "web", "gather_facts": False, "tasks": tasks}]))
    options = "ansible_ssh_args=-C ansible_ssh_common_args='-o UserKnownHostsFile=other'"
    machine.write("hosts.ini", f"[web]\none.invalid {options}\n[db]\ntwo.invalid\n")
    return machine


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"inventory": "misspelt.ini"}, "inventory"),
        ({"inventory": "one.invalid,"}, "no play has both"),
        ({"inventory": "hosts.ini", "limit": "db"}, "no play has both"),
        ({"inventory": "hosts.ini", "tags": ["misspelt"]}, "no play has both"),
    ],
)
def test_a_playbook_that_does_nothing_fails(ansible: Machine, given: dict[str, object], said: str) -> None:
    assert ansible.run("Run Ansible", **given).has_failed_with(said)


def test_inventory_cannot_override_the_known_hosts(ansible: Machine) -> None:
    ansible.shell("""
        mkdir -p new/meta ~/.ansible/roles/old/tasks; echo 'galaxy_info: {}' >new/meta/main.yml
        tar -czf new.tgz new; rm -r new
        printf %s '[{raw: "true", name: "two\\u000alines"}]' >~/.ansible/roles/old/tasks/main.yml
    """)
    ansible.write("requirements.yml", "[{src: new.tgz, name: new}]")
    ansible.write("site.yml", "[{hosts: web, gather_facts: false, roles: [old, new]}]")
    ansible.output("Run Ansible", inventory="hosts.ini")
    first, second = (word for word in ansible.shell("cat words").splitlines() if "KnownHosts" in word)
    assert (first.endswith('/known_hosts"'), second) == (True, "UserKnownHostsFile=other")  # ssh uses the first value


@pytest.fixture
def terraform(machine: Machine) -> Machine:
    machine.write("-/main.tf")
    machine.stand_in(
        "terraform",
        """
        data=${TF_DATA_DIR:-.terraform}; mkdir -p "$data"; for last do :; done
        case $1 in
          workspace) echo "$*"; echo "$last" >"$data/environment" ;;
          plan) echo "modules in $data, workspace $(cat "$data/environment" || echo default)" ;;
          apply | destroy) echo "$1 in $(cat "$data/environment" || echo default)" ;;
        esac
        """,
    )
    return machine


def test_terraform_does_not_inherit_the_workspace_of_an_earlier_step(terraform: Machine) -> None:
    assert terraform.output("Run Terraform", path="-", command="apply", workspace="-a").endswith("-- -a\napply in -a\n")
    assert terraform.output("Run Terraform", path="-", command="apply") == "apply in default\n"
    assert terraform.shell("ls -A ./-") == "main.tf\n"


def test_terraform_uses_and_restores_the_default_data_directory(terraform: Machine) -> None:
    chosen = terraform.write("-/.terraform/environment", "mine")
    assert terraform.output("Run Terraform", path="-") == "modules in .terraform, workspace default\n"
    assert (chosen.read_text(), terraform.shell("ls -A ./-")) == ("mine", ".terraform\nmain.tf\n")
    terraform.shell("mkdir ./-/.terraform-aside")
    assert terraform.run("Run Terraform", path="-").has_failed_with("another step uses this directory")
    assert chosen.read_text() == "mine"


def test_terraform_fails_without_configuration_state_or_backend(terraform: Machine) -> None:
    assert terraform.run("Run Terraform", command="validate").has_failed_with("no .tf file")
    assert terraform.run("Run Terraform", path="-", backend_file="b").has_failed_with("is not used")
    ended = terraform.run("Run Terraform", path="-", command="destroy", workspace="misspelt")
    assert (ended.has_failed_with("nothing to destroy"), "-or-create" in ended.out) == (True, False)


def test_dbt_action_fails_if_there_is_nothing_to_build_or_dbt_fails(either_machine: Machine) -> None:
    either_machine.stand_in("dbt", "echo 'Nothing to do. Try checking your model configs'")
    assert either_machine.run("Run dbt", select="misspelt").has_failed_with("dbt had nothing to build")
    either_machine.stand_in("dbt", "exit 2")
    assert either_machine.run("Run dbt").code == 2


def test_helm_reads_any_values_file_and_ignores_local_charts(machine: Machine) -> None:
    machine.env["KUBECONFIG"] = machine.write("config", "the cluster\n").name
    machine.write('a,"b', "from: file\n")
    machine.write("shop/Chart.yaml")
    machine.stand_in(
        "helm",
        """
        mkdir -p "${HELM_CACHE_HOME:-$HOME/.cache}" "${KUBECACHEDIR:-$HOME/.kube}"; ls; cat "$KUBECONFIG"
        for word do case $word in --values=*,*) exit 1 ;; --values=*) cat "${word#*=}" ;; esac; done
        """,
    )
    given = {"chart": "shop", "repo": "https://charts.invalid", "values_file": 'a,"b', "values": "from: text"}
    assert machine.output("Run Helm", release="a", **given) == "the cluster\nfrom: file\nfrom: text\n"


def test_helm_finds_the_index_of_a_repository_that_the_user_has_added(machine: Machine) -> None:
    machine.env["KUBECONFIG"] = "clusters: []"
    machine.shell("mkdir -p ~/.cache/helm/repository; echo charts >~/.cache/helm/repository/mine-index.yaml")
    machine.stand_in("helm", 'cd "$HELM_CACHE_HOME/repository"; touch shop.tgz; cat mine-index.yaml')
    assert machine.output("Run Helm", release="a", chart="https://charts.invalid/shop.tgz") == "charts\n"


def test_helm_uninstall_does_not_ignore_a_missing_release(machine: Machine) -> None:
    machine.env["KUBECONFIG"] = "clusters: []"
    machine.stand_in("helm", 'echo "$*"')
    printed = machine.output("Run Helm", release="a", command="uninstall", wait=0)
    assert printed == "uninstall --namespace=default -- a\n"


def test_image_build_requires_a_container_without_docker_init(machine: Machine) -> None:
    assert machine.run("Build and Push Image", image="a").has_failed_with("choose an agent that runs containers")
    (task,) = plan_of(predefined_actions()["Build and Push Image"], None, {"image": "a"}).tasks
    assert [task.is_shared(context) for context in task.contexts] == [True]
