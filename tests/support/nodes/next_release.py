"""Builds a stand-in for the next release: a copy of the sources with the next generation and a new command.

Every node of that build proposes the command once a second, so a gate that fails stops the nodes of this release.
"""

import os
import re
import shutil
import subprocess

from support.nodes.server import ROOT, target_dir
from support.nodes.source_copy import copy_sources

EXECUTED = "the command of the next generation was executed"
COMMAND = """
/// New.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Next {}
"""
ROW = """
/// New.
Next(Next) = 999, since (crate::limits::GENERATION), Cluster, Internal, known, no_blob, undescribed \
=> Ok(Outcome::Done);
"""
# Each edit has a file, a pattern that must match once, and its replacement.
EDITS = [
    # Its own name keeps it from replacing the binary under test.
    ("Cargo.toml", r'(\[\[bin\]\]\nname = "hamster)', r"\1-next"),
    ("Cargo.toml", r'(default-run = "hamster)', r"\1-next"),
    ("raft/limits.rs", r"(pub const GENERATION: u32 = )", r"\g<1>1 + "),
    ("raft/state/command/table.rs", r"(\|command, transaction, changes\|)", rf"\1{ROW}"),
    ("raft/state/command/mod.rs", r"\Z", COMMAND),
    ("raft/metadata/admission.rs", r"(\| Kind::Noop\(_\))", r"\1 | Kind::Next(_)"),
    ("s3/pipeline/write_checks.rs", r"(\| CommandKind::Noop\(_\))", r"\1 | CommandKind::Next(_)"),
    (
        "src/node/jobs/topology.rs",
        r"(let members = metadata.members\(\);)",
        (
            "if metadata.commit(CommandKind::Next(Default::default())).await.is_ok() "
            rf'{{ tracing::info!("{EXECUTED}"); }} \1'
        ),
    ),
]


def edited():
    """Returns the text of each changed file by its path."""
    files = {}
    for path, pattern, replacement in EDITS:
        files[path], count = re.subn(pattern, replacement, files.get(path) or (ROOT / path).read_text())
        assert count == 1, f"{pattern} matches {count} places in {path}: adapt it to the changed code"
    return files


def build():
    """Returns the path of the binary. It shares the dependencies that are built already."""
    copy = target_dir() / "next-release"
    copy_sources(copy, edited())
    # Cargo keeps the artefacts of the workspace's crates apart by the path of this wrapper.
    env = {**os.environ, "CARGO_TARGET_DIR": str(target_dir()), "RUSTC_WORKSPACE_WRAPPER": shutil.which("env")}
    subprocess.run(["cargo", "build", "--quiet", "--profile=checked"], cwd=copy, env=env, check=True)
    return target_dir() / "checked/hamster-next"
