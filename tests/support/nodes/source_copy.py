"""Copies the sources for a build with changes, such as planted bugs."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
RUNBOOKS = "docs/reference/alerts.md"
SOURCES = [".cargo", "Cargo.toml", "Cargo.lock", "benches", "engine", "raft", "s3", "src", "tests/sim", RUNBOOKS]


def copy_sources(directory, changed):
    """`changed` has the text of each changed file by its path. Only files that differ are written, so that cargo
    rebuilds little."""
    sources = [path for name in SOURCES for path in [ROOT / name, *(ROOT / name).rglob("*")] if path.is_file()]
    for source in sources:
        name = str(source.relative_to(ROOT))
        content = changed[name].encode() if name in changed else source.read_bytes()
        target = directory / name
        if not target.exists() or target.read_bytes() != content:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content)
            target.chmod(source.stat().st_mode)
    for earlier in list(directory.rglob("*.rs")):
        if not (ROOT / earlier.relative_to(directory)).exists():
            earlier.unlink()
