"""Tests of log masking for secrets that are whole configuration files.

Sensitive fields, such as passwords, are masked individually, and ordinary lines are not.
"""

import base64
import json
import random
import string
from urllib.parse import quote

import pytest
import yaml

from pistage.agent.logs.secret_parts import parts_of

KUBECONFIG = """apiVersion: v1
kind: Config
current-context: production
preferences: {}
clusters:
- cluster:
    server: https://0123456789ABCDEF0123456789ABCDEF.gr7.eu-west-1.eks.example.org:6443
    insecure-skip-tls-verify: false
  name: arn:aws:eks:eu-west-1:123456789012:cluster/shop-prod-01
contexts:
- context: {cluster: shop-prod-01, namespace: kube-system}
users:
- name: deployer
  user:
    token: kube-9911-aabb-ccdd
    exec:
      apiVersion: client.authentication.k8s.io/v1beta1
      interactiveMode: IfAvailable
      args:
      - --region
      - get-token
"""
ACCOUNT = json.dumps(
    {
        "type": "service_account",
        "project_id": "shop-123456",
        "private_key": "-----BEGIN PRIVATE KEY-----\nMIIEvQIBADANBgkq\nhkiG9w0B/+AQEF==\n-----END PRIVATE KEY-----\n",
        "client_email": "deployer@shop-123456.iam.example.org",
        "token_uri": "https://oauth2.example.org/token",
    },
    indent="\t",
)
INI = """# Written by the setup
[profile production]
region = eu-central-1
output = json
secret_access_key = wJalrXUtnF/K7MDENG+bPxRf ; the second one
"""
DOTENV = """NODE_ENV=production
DB_HOST=db.example.org
DB_PORT=5432
CONFIG=/etc/shop/settings.toml
UNUSED_TOKEN=
export DB_PASSWORD='swordfish and chips' # of the shop
STRIPE=sk_live_4eC39HqLyjWD
DATABASE_URL=postgres://shopkeeper:p%40ss-word@db.example.org/shopping?sslmode=require
"""
MAVEN = "<settings>\n<username>deployer</username>\n<password>swordfish</password>\n</settings>"


@pytest.mark.parametrize(
    ("secret", "parts"),
    [
        (KUBECONFIG, ["kube-9911-aabb-ccdd"]),
        (ACCOUNT, ["MIIEvQIBADANBgkq"]),
        (INI, ["wJalrXUtnF/K7MDENG+bPxRf"]),
        (DOTENV, ["swordfish and chips", "sk_live_4eC39HqLyjWD", "p%40ss-word", "p@ss-word"]),
        (MAVEN, ["swordfish"]),
    ],
    ids=["kubeconfig", "json", "ini", "dotenv", "xml"],
)
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_only_lines_with_a_secret_field_are_masked(secret: str, parts: list[str], newline: str) -> None:
    found = parts_of(secret.replace("\n", newline))
    assert found >= set(parts)
    for line in secret.splitlines():
        assert any(part in line for part in found) == any(part in line for part in parts), line


@pytest.mark.parametrize(
    ("secret", "part"),
    [
        ('{"user":"robot","password":"swordfish"}', "swordfish"),
        ('{"a":[{"b":"Hh72-mmQp1-09zzY"}]}', "Hh72-mmQp1-09zzY"),
        ('{"user": "Hh72-mmQp1-09zzY"}', "Hh72-mmQp1-09zzY"),
        ('{"Hh72-mmQp1-09zzY": "ada"}', "Hh72-mmQp1-09zzY"),
        ('{"pin": 12345678}', "12345678"),
        ('{"password": "sw\\u00f6rd\\"\\ud83d\\ude00fish"}', 'swörd"😀fish'),
        (json.dumps({"inner": json.dumps({"token": "swordfish"})}), "swordfish"),
        ("passwords:\n  ada: swordfish\n", "swordfish"),
        ("password: 'sword''fish'\n---\nkind: Secret", "sword'fish"),
        ("key: |\n  first-line\n  second-line\n", "second-line"),
        ("kind: Login\npassword: *not-yaml*", "*not-yaml*"),
        ("user=ada\npassword=short", "password=short"),
        ("ada=swordfish\nbob=trombone", "ada=swordfish"),
        ("MIIEvQIBADANBgkq\nAbcDefGhijk=", "AbcDefGhijk="),
        ("ada\nswordfish", "swordfish"),
        ("kind: Login\n# was Hh72-mmQp1", "# was Hh72-mmQp1"),
        ("password=sword #fish-and-chips\nuser=ada", "password=sword #fish-and-chips"),
        ("//npm.example.org/:_authToken=swordfish", "swordfish"),
        ("Server=db;User Id=sa;Password=swordfish;Encrypt=true", "swordfish"),
        ("machine example.org login ada password swordfish", "swordfish"),
        ("db.example.org:5432:*:ada:swordfish", "swordfish"),
        ("ada@example.org:swordfish", "swordfish"),
        ("ada:sword:fish", "sword:fish"),
        ("ada:wJalrXUtnF/K7MDENG", "wJalrXUtnF/K7MDENG"),
        ("ada:swordfish@tcp(db:3306)/shop", "swordfish"),
        ('KEY="-----BEGIN KEY-----\\nMIIEvQIBADANBgkq\\n-----END KEY-----\\n"\nA=1', "MIIEvQIBADANBgkq"),
        ('[db]\npassword = "sword\\"fish"', 'sword"fish'),
        ("Bearer swordfish", "swordfish"),
        ("redis://:swordfish@db", "swordfish"),
        ("mysql://ada:sw@rd/fish#1@db/shop", "sw@rd/fish#1"),
        ("https://ghp_4eC39HqLyjWD@example.org/shop.git", "ghp_4eC39HqLyjWD"),
        ("https://example.org/services/T01/4eC39HqLyjWD", "4eC39HqLyjWD"),
        ("url: https://example.org/a?v=1&sig=swordfish", "swordfish"),
        (base64.encodebytes(KUBECONFIG.encode()).decode(), "kube-9911-aabb-ccdd"),
        ("aHVudGVyMmh1bnRlcjIx=", "hunter2hunter21"),  # superfluous padding
    ],
)
def test_secret_field_is_detected_by_name_or_value(secret: str, part: str) -> None:
    assert part in parts_of(secret)


def test_single_line_secret_is_masked_even_if_it_seems_ordinary() -> None:
    places = ("arn:aws:sns:eu-west-1:123456789012:production", "git@example.org:shop/web.git", "a@b.org:/var/www/html")
    for secret in ("kind: Config", "production", "https://example.org/shopping", "[database]", *places):
        assert parts_of(secret) == {secret}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("KEYCLOAK_REALM", "production"),
        ("AUTH_DOMAIN", "shop.example.org"),
        ("SECRETS_REGION", "eu-west-1"),
        ("DATA_BUCKET", "shop-data"),
        ("authSource", "external"),
        ("AUTHOR", "Somebody"),
        ("TZ", "Europe/Berlin"),
        ("subscriptionId", "1"),
    ],
)
def test_ordinary_setting_next_to_a_secret_is_not_masked(name: str, value: str) -> None:
    for secret in (f"{name}={value}\nTOKEN=swordfish", json.dumps({name: value, "token": "swordfish"})):
        assert "swordfish" in parts_of(secret)
        assert parts_of(secret).isdisjoint({name, value})


@pytest.mark.parametrize("seed", range(30))
def test_a_random_password_is_found_in_every_format(seed: int) -> None:
    chance = random.Random(seed)
    password = "".join(chance.choices(string.ascii_letters + string.digits + "!#$%&()*+,-./:;<=>?@[]^_{|}~ö", k=16))
    fields = {"host": "db.example.org", chance.choice(["password", "apiKey", "X_TOKEN", "other"]): password}
    for secret in (
        json.dumps({"a": [fields]}, indent=chance.choice([None, 2, "\t"])),
        yaml.safe_dump({"a": fields}, default_flow_style=chance.random() < 0.5),
        "[a]\n" + "".join(f"{key} = {value}\n" for key, value in fields.items()),
        "".join(f'{key}="{value}"\n' for key, value in fields.items()),
        f"postgres://ada:{quote(password, safe='')}@db.example.org/a",
    ):
        assert password in (parts := parts_of(secret)), secret
        assert "db.example.org" not in parts


@pytest.mark.parametrize("seed", range(20))
def test_random_secret_yields_itself_and_only_encodable_parts(seed: int) -> None:
    chance = random.Random(seed)
    pieces = [*"{}[]:,\"'=#&*!|>- \n\t", "\\ud800", "\\U99999999", "password", "a://", "@", "%ff", "&a ", "*a", ": "]
    for _ in range(20):
        secret = "".join(chance.choices(pieces, k=30))
        assert secret.encode() in {part.encode() for part in parts_of(secret)}


def test_yaml_alias_bombs_and_deep_nesting_terminate() -> None:
    aliases = "a0: &a0 {token: swordfish}\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60))
    assert "swordfish" in parts_of(aliases)
    assert "[" * 600 in parts_of("[" * 600)
