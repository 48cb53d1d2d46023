"""Tests of extracting PEM blocks, and nothing else, from files with any encoding or line endings."""

from random import Random

from pistage.core.values.pem import certificates_in, pem_in

CERTIFICATE = "-----BEGIN CERTIFICATE-----\nQUJD\nREVG\n-----END CERTIFICATE-----\n"
KEY = "-----BEGIN RSA PRIVATE KEY-----\nDEK-Info: AES-128-CBC,00\nR0hJ\n-----END RSA PRIVATE KEY-----\n"
OTHER = ("", "# Zertifikat für alle\n", "Issuer: Főtanúsítvány\n=====\n", "-----\n", "-----BEGIN CERTIFICATE-----\n")


def test_blocks_survive_comments_encodings_line_ends_and_indentation() -> None:
    chance = Random(1)
    for _ in range(500):
        blocks = chance.choices([CERTIFICATE, KEY], k=chance.randrange(4))
        text = "".join(chance.choice(OTHER) + one for one in blocks) + chance.choice(OTHER)
        text = text.replace("\n", chance.choice(["\n", "\r\n", "\r", "\r\r\n", " \n", "\n    "]))
        saved = text.encode(chance.choice(["utf-8", "utf-8-sig", "utf-16", "latin-1"]), "replace")
        assert pem_in(saved) == pem_in(text) == "".join(blocks), saved
        assert certificates_in(saved) == CERTIFICATE * blocks.count(CERTIFICATE)


def test_a_block_that_is_commented_out_does_not_count() -> None:
    for comment in (f"#{CERTIFICATE}", f"# {CERTIFICATE}".replace("\n", "\n# "), f"like {CERTIFICATE!r}"):
        assert certificates_in(f"{comment}\n{CERTIFICATE}") == CERTIFICATE


def test_blocks_of_concatenated_files_are_found() -> None:
    assert pem_in(f"{CERTIFICATE.strip()}{KEY}\ufeff{CERTIFICATE}") == CERTIFICATE + KEY + CERTIFICATE
