"""Tests which names count as public, and which of them a page shows."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

from api import Api, Crate, Name
from shown import Index, uncompiled_code

INNER = """
pub mod work {
    pub use crate::private::Worker;
    pub enum State { Done { at: u8 } }
}
#[cfg(feature = "routing")]
pub mod routing {
    pub struct Router;
    impl Router { pub fn store() {} }
}
mod private {
    pub struct Worker { pub queue: u8, secret: u8 }
    impl Worker {
        pub fn store() {}
        #[cfg(feature = "default")] pub fn run() {}
        #[cfg(any(feature = "nats", feature = "routing"))] pub fn route() {}
        #[doc(hidden)] pub fn hidden() {}
        pub(crate) fn internal() {}
    }
}
"""

OUTER = """
pub use inner::{routing, work, work::Worker};
pub mod prelude { pub use inner::work::*; }
#[doc(hidden)] pub use inner::work::State;
"""


def described(folder: Path, name: str, code: str) -> Crate:
    (folder / f"{name}.rs").write_text(code)
    options = [f"{name}.rs", "--edition=2024", "--crate-type=lib", "--cap-lints=allow", "-L.", "--extern=inner"]
    options += ['--cfg=feature="routing"', '--cfg=feature="default"']
    subprocess.run(["rustc", "--emit=metadata", *options], cwd=folder, check=True)
    subprocess.run([Path(__file__).resolve().with_name("rustdoc-json"), *options], cwd=folder, check=True)
    return Crate(json.loads((folder / f"doc/{name}.json").read_bytes()), {"default"})


class PublicNames(unittest.TestCase):
    """Runs the real rustdoc, because the format of its output can change with each toolchain."""

    names: list[Name]

    @classmethod
    def setUpClass(cls) -> None:
        with tempfile.TemporaryDirectory() as folder:
            crates = [described(Path(folder), "inner", INNER), described(Path(folder), "postrider", OUTER)]
        cls.names = list(Api(crates).names())

    def below(self, path: str) -> dict[str, list[str]]:
        return {name.path.removeprefix(path): sorted(name.features) for name in self.names if name.path.startswith(path)}

    def shown(self, page: str) -> set[str]:
        return {name.path for code in uncompiled_code(page) for name in Index(self.names).shown_by(code, page)}

    def test_finds_the_visible_members_of_a_type_of_another_crate(self) -> None:
        self.assertEqual(self.below("postrider::Worker::"), {"queue": [], "store()": [], "run()": [], "route()": ["nats|routing"]})

    def test_follows_globs_and_leaves_out_hidden_paths(self) -> None:
        self.assertEqual(list(self.below("postrider::prelude::State")), ["", "::Done", "::Done::at"])
        self.assertEqual(self.below("postrider::State"), {})

    def test_a_member_needs_the_feature_of_its_module(self) -> None:
        self.assertEqual(self.below("postrider::routing::Router::"), {"store()": ["routing"]})

    def test_a_path_shows_one_method_and_a_word_shows_all(self) -> None:
        worker = "postrider::work::Worker"
        self.assertEqual(self.shown("`Worker::store(a)`"), {worker, f"{worker}::store()"})
        self.assertEqual(self.shown("`.store(a)` of postrider"), {f"{worker}::store()", "postrider::routing::Router::store()"})
        self.assertEqual(self.shown("`postrider::Worker`"), {"postrider", "postrider::Worker"})

    def test_commands_flags_texts_and_compiled_blocks_show_nothing(self) -> None:
        self.assertEqual(self.shown('`postrider run` `--store` `/run` `"queue"`\n```rust\nWorker::run();\n```\n'), set())

    def test_an_excerpt_shows_its_names(self) -> None:
        self.assertEqual(self.shown("```rust\n// From a/Router.rs\nlet a = Done;\n```\n"), {"postrider::work::State::Done"})
