"""PEM blocks are found in a file however it was saved, and nothing else is taken from it."""

from random import Random

from pistage.core.values.pem import certificates_in, pem_in

CERTIFICATE = "-----BEGIN CERTIFICATE-----\nQUJD\nREVG\n-----END CERTIFICATE-----\n"
KEY = "-----BEGIN RSA PRIVATE KEY-----\nDEK-Info: AES-128-CBC,00\n\nR0hJ\n-----END RSA PRIVATE KEY-----\n"
OTHER = ("", "# Zertifikat für alle\n", "Issuer: Főtanúsítvány\n=====\n", "-----\n", "-----BEGIN CERTIFICATE-----\n")


def test_blocks_survive_comments_encodings_line_ends_and_indentation() -> None:
    chance = Random(1)
    for _ in range(500):
        blocks = chance.choices([CERTIFICATE, KEY], k=chance.randrange(4))
        text = "".join(chance.choice(OTHER) + one for one in blocks) + chance.choice(OTHER)
        text = text.replace("\n", chance.choice(["\n", "\r\n", "\r", " \n", "\n    "]))
        saved = text.encode(chance.choice(["utf-8", "utf-8-sig", "utf-16", "latin-1"]), "replace")
        assert pem_in(saved) == pem_in(text) == "".join(blocks), saved
        assert certificates_in(saved) == CERTIFICATE * blocks.count(CERTIFICATE)
