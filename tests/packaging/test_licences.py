"""Every package carries the licence texts of the third-party code in the binary."""

import re

from support.nodes.server import ROOT, binary
from support.programs import build_deb, run, unpacked_archive
from support.tools import require


def crates_in_the_binary():
    """Returns the crates that the binary under test names in the source paths of its panic messages."""
    paths = re.findall(rb"/registry/src/[^/]+/([\w-]+?)-(\d+\.\d+\.\d+[\w.+-]*)/", binary().read_bytes())
    return {f"{name.decode()} {version.decode()}" for name, version in paths}


def check_licences(docs):
    """Checks the directory in which a package keeps its documents."""
    text = (docs / "third-party-licences" / "crates.txt").read_text(encoding="utf-8")
    sections = dict(section.split("\n", 1) for section in text.split("\nCrate: ")[1:])
    linked = crates_in_the_binary()
    assert len(linked) > 20
    assert linked - sections.keys() == set()
    for crate, section in sections.items():
        assert "\n--- " in section or section.startswith("Licence: 0BSD\n"), f"{crate} has no licence text"

    names = {crate.split()[0] for crate in sections}
    assert names.isdisjoint({"hamster-engine", "proptest", "serde_derive"})
    assert "glommio-ng" in names and "Mozilla Public License" in text
    # The C sources that a crate bundles have their own licence.
    assert "Microsoft Corporation, Daan Leijen" in text
    assert "Permission is hereby granted, free of charge" in text
    assert "Rust Standard Library" in (docs / "third-party-licences" / "rust-standard-library.html").read_text(
        encoding="utf-8"
    )


def test_the_debian_package_has_the_licences(folder):
    require("dpkg-deb", "readelf")
    run("dpkg-deb", "--extract", build_deb(binary(), folder), folder / "tree")
    check_licences(folder / "tree/usr/share/doc/hamster")


def test_the_image_has_the_licences(image):
    docs = image.root / "usr/share/doc/hamster"
    check_licences(docs)
    assert (docs / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()


def test_the_archive_has_the_licences(folder):
    check_licences(unpacked_archive(binary(), folder))
