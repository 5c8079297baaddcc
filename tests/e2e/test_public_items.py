"""The rules of .ci/public-items, applied to two versions of a small library."""

import subprocess
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / ".ci/lib"))
from released_items import Comparison, record
from rust_items import PublicItems, read_crates

RELEASED = """
pub fn removed() {}
pub fn retyped(_: u8) {}
pub struct Renamed;
pub struct Plain { pub a: u8 }
#[derive(Default)] pub struct WithDefault { pub a: u8 }
pub struct WithConstructor { pub a: u8 }
pub struct Sealed { pub a: u8 }
#[non_exhaustive] pub struct Open { pub a: u8 }
pub enum Choice { One { a: u8 } }
pub trait Service { fn old(&self); fn optional(&self) {} }
pub mod first { pub struct Shared; }
pub use first as second;
"""

CURRENT = """
pub fn retyped(_: u16) {}
pub struct NewName;
pub type Renamed = NewName;
pub struct Plain { pub a: u8, pub b: u8 }
#[derive(Default)] pub struct WithDefault { pub a: u8, pub b: u8 }
pub struct WithConstructor { pub a: u8, pub b: u8 }
impl WithConstructor { pub fn new(a: u8) -> Self { Self { a, b: 0 } } }
pub struct Sealed { pub a: u8, _b: u8 }
#[non_exhaustive] pub struct Open { pub a: u8, pub b: u8 }
pub enum Choice { One { a: u8, b: u8 }, Two { c: u8 } }
pub trait Service { fn old(&self); fn optional(&self); fn required(&self); fn provided(&self) {} }
pub mod first { pub struct Shared; pub fn added() {} }
pub use first as second;
pub struct NewExhaustive { pub a: u8 }
#[non_exhaustive] pub struct NewOpen { pub a: u8 }
#[doc(hidden)] pub mod internal { pub struct Hidden; }
mod private { pub fn globbed() {} }
pub use private::*;
"""


def compare(directory, crate):
    def read(source):
        (directory / "lib.rs").write_text(source)
        return PublicItems(read_crates(directory), set())

    (directory / "Cargo.toml").write_text(f'[package]\nname = "{crate}"\nedition = "2024"\n[lib]\npath = "lib.rs"\n[workspace]\n')
    (directory / "lib.rs").touch()
    subprocess.run(["cargo", "generate-lockfile", "--offline", "--quiet"], cwd=directory, check=True)
    recorded = "".join(record(read(RELEASED)))
    return Comparison(read(CURRENT), recorded)


@pytest.fixture(scope="module")
def comparison(tmp_path_factory):
    return compare(tmp_path_factory.mktemp("library"), "demo")


def test_changes_that_stop_programs_from_compiling_are_breaks(comparison):
    broken = {name.removeprefix("demo::") for name, _ in comparison.breaks()}
    assert broken == {"removed()", "retyped()", "Sealed is", "Service::optional()", "Service::required()"}


def test_fields_and_variants_that_exhaustive_types_gain_are_listed(comparison):
    listed = {addition.name.removeprefix("demo::") for addition in comparison.additions() if addition.extended_type}
    assert listed == {"Plain.b", "WithDefault.b", "WithConstructor.b", "Choice::One.b", "Choice::Two"}


def test_additions_that_leave_programs_no_way_out_are_refused(comparison):
    refused = {addition.name.removeprefix("demo::") for addition in comparison.additions() if addition.problem}
    assert refused == {"Plain.b", "Choice::One.b", "NewExhaustive"}


def test_each_other_new_item_is_listed_once_unless_it_is_hidden(comparison):
    listed = {addition.name.removeprefix("demo::") for addition in comparison.additions() if not addition.extended_type}
    types, methods = {"NewName", "NewExhaustive", "NewOpen"}, {"WithConstructor::new()", "Service::required()", "Service::provided()"}
    assert listed == {*types, *methods, "Open.b", "first::added()", "globbed()"}


def test_glob_re_exports_are_found(comparison):
    assert comparison.items.globs == {"demo: pub use private::*"}


def test_the_client_gains_no_field_or_variant(tmp_path):
    extensions = [addition for addition in compare(tmp_path, "gogate_client").additions() if addition.extended_type]
    assert len(extensions) == 5
    assert all("breaks programs for the client" in addition.problem for addition in extensions)
