"""Plants changes in a small library, to show which of them .ci/api reports. This also notices a new rustdoc format."""

import shutil
import tempfile
import unittest
from pathlib import Path

from api_check import FIXED, compare, newly_accepted, write_release
from compat_build import Compiler, Package

STATE = "#[derive(Clone)] pub struct State { pub epoch: u64 } impl State { pub fn new() -> Self { loop {} } }"
SOURCE = f"""{STATE}
pub mod log {{ pub use crate::State; pub fn read<T: Clone>(_: T) -> crate::State {{ loop {{}} }} }}
pub struct Handle(u8);
impl Handle {{ #[doc(hidden)] pub fn close(self) {{}} }}
pub enum Command {{ Join(u32), Leave }}
#[non_exhaustive] pub enum Update {{ Pin }}
pub trait Service {{ fn submit(&self); }}
pub fn serve() -> Option<std::convert::Infallible> {{ None }}
#[doc(hidden)] pub fn old() {{}}
#[doc(hidden)] pub mod internal {{ pub struct State; pub fn step() {{}} }}
"""

# The old text, the new text, and how the first report starts.
BREAKS = [
    ("pub fn old", "fn old", "removed demo::old()"),
    ("pub fn close", "fn close", "removed demo::Handle::close()"),
    ("close(self)", "close(&self)", "changed demo::Handle::close()"),
    ("pub use crate::State;", "", "removed demo::log::State"),
    ("#[derive(Clone)]", "", "removed demo::State::impl Clone"),
    ("Handle(u8)", "Handle(*const u8)", "removed demo::Handle::impl Send"),
    ("u32", "u64", "changed demo::Command::Join::0"),
    ("T: Clone", "T: Copy", "changed demo::log::read()"),
    ("-> crate::State", "-> crate::internal::State", "changed demo::log::read()"),
    ("use crate::State", "use crate::internal::State", "changed demo::log::State"),
    ("epoch: u64", "epoch: u64, term: u64", "changed demo::State"),
    ("epoch: u64", "epoch: u64, pub term: u64", "added demo::State::term"),
    ("Leave", "Leave, Stay", "added demo::Command::Stay"),
    ("fn submit", "fn load(&self); fn submit", "added demo::Service::load()"),
    ("fn submit", "#[doc(hidden)] fn load(&self); fn submit", "added demo::Service::load()"),
    ("Leave", "Leave, #[doc(hidden)] Stay", "added demo::Command::Stay"),
]
ADDITIONS = [
    ("Pin", "Pin, Wish", "unlisted demo::Update::Wish"),
    ("fn submit", "fn load(&self) {} fn submit", "unlisted demo::Service::load()"),
    ("impl Handle {", "impl Handle { pub fn poll(&self) {}", "unlisted demo::Handle::poll()"),
    ("#[doc(hidden)] pub mod", "pub mod", "unlisted demo::internal"),
]
COMPATIBLE = [
    (STATE, f"mod compat {{ {STATE} }} pub use compat::*;"),
    (STATE, f"mod compat {{ {STATE.replace('State', 'Released')} }} pub use compat::Released as State;"),
    (STATE, STATE.replace("impl State", "mod compat { impl crate::State") + "}"),
    ("fn new() -> Self", "const fn new() -> State"),
    ("std::convert::Infallible", "!"),
    ("pub fn step()", "pub fn other(_: u8)"),
]
# New functions that are marked as internal.
INTERNAL = [
    ("impl Handle {", "impl Handle { #[doc(hidden)] pub fn poll(&self) {}"),
    ("fn submit", "#[doc(hidden)] fn load(&self) {} fn submit"),
    ("pub struct Handle", "#[doc(hidden)] pub fn poll() {} pub struct Handle"),
]


class PlantedChanges(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / "src").mkdir()
        # The hidden functions were visible when they were first released.
        write_release(self.document("#[doc(hidden)] pub fn", "pub fn"), self.folder, "1")
        write_release(self.document("", ""), self.folder, "2")

    def document(self, old: str, new: str) -> list[Path]:
        self.assertIn(old, SOURCE)
        package = Package("demo", "1.0.0", "2024", self.folder, [], [], [])
        package.library.write_text(SOURCE.replace(old, new))
        return [Compiler({}, self.folder).document(package)]

    def assert_reports(self, problems: list[str], start: str) -> None:
        self.assertTrue(problems and problems[0].startswith(start), f"expected {start}, found {problems}")

    def test_a_break_cannot_be_accepted(self) -> None:
        for old, new, report in BREAKS:
            self.assert_reports(compare(self.document(old, new), self.folder, update=True), report)

    def test_a_new_item_must_be_listed(self) -> None:
        for old, new, report in ADDITIONS:
            files = self.document(old, new)
            self.assert_reports(compare(files, self.folder), report)
            self.assertEqual(compare(files, self.folder, update=True), [])
        self.assert_reports(compare(self.document("", ""), self.folder), "stale")

    def test_moves_and_internal_changes_pass(self) -> None:
        for old, new in COMPATIBLE:
            self.assertEqual(compare(self.document(old, new), self.folder), [], new)

    def test_a_new_hidden_function_is_neither_listed_nor_released(self) -> None:
        for old, new in INTERNAL:
            files = self.document(old, new)
            self.assertEqual(compare(files, self.folder), [], new)
            write_release(files, self.folder, "3")
            self.assertEqual(compare(self.document("", ""), self.folder), [], new)

    def test_an_old_test_may_import_a_removed_internal_item(self) -> None:
        package = Package("demo", "1.0.0", "2024", self.folder, [], [], [])
        package.library.write_text(SOURCE)
        compiler = Compiler({}, self.folder)
        compiler.check(package)
        test = self.folder / "old.rs"
        test.write_text("use demo::internal::gone;\nuse demo::log::gone as lost;\nfn run() -> u8 { gone(); true }\n")
        self.assertEqual(list(compiler.test_errors(package, test, self.folder)), ["old.rs:2", "old.rs:3"])

    def test_the_released_list_cannot_be_edited(self) -> None:
        file = self.folder / "released.txt"
        file.write_text(file.read_text().replace("u32", "u64"))
        self.assert_reports(compare(self.document("u32", "u64"), self.folder), f"{file} was edited")

    def test_accepted_breaks_only_shrink(self) -> None:
        known = shutil.copytree(Path(__file__).with_name("compat-known"), self.folder / "known")
        file = known / "35fbcdc.txt"
        file.write_text(FIXED + file.read_text().removeprefix(FIXED))
        self.assertEqual(list(newly_accepted(known)), [])
        file.write_text(file.read_text() + "removed demo::State\n")
        (known / "8d6fda7.txt").write_text("removed demo::State\n")
        self.assertEqual(len(list(newly_accepted(known))), 2)


if __name__ == "__main__":
    unittest.main()
