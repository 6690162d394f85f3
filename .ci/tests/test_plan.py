"""Each step, script and live test belongs to `cargo test`, `.ci/run` or `.ci/release`."""

import re
import subprocess
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PLAN = [line.split() for line in (ROOT / ".ci/plan").read_text().splitlines() if line and not line.startswith("#")]
CHECKS = [step for when, step in PLAN if when != "chore"]
NO_CHECKS = {
    "tests/live/clients/tiering/bucket_speed.py": "measures",
    "tests/released/make.py": "writes a release's folder",
    "tests/released/names.py": "writes a release's names",
}


def files(*patterns):
    return subprocess.check_output(["git", "ls-files", *patterns], cwd=ROOT, text=True).splitlines()


def code(file):
    """A file without its comments and docstrings, which run nothing."""
    return re.sub(r'(?m)^ *(#(?!\[)|//).*|^ *"""(?s:.*?)"""', "", (ROOT / file).read_text())


def reached(first, others, uses):
    found, left = list(first), set(others) - set(first)
    while new := [other for other in left if any(uses(user, other) for user in first)]:
        found, left, first = found + new, left - set(new), new
    return set(found)


STEPS = "\n".join(map(code, files(".ci/steps")))
FUNCTIONS = dict(re.findall(r"(?ms)^(\w+)\(\) \{$(.*?)^\}$(?!\nEND)", STEPS))
SCRIPTS = {file: code(file) for file in files("tests/*.py", "tests/*.sh", "tests/*.js", "tests/*/run", ":(glob).ci/*")}


def calls(function, other):
    return re.search(rf"(?m)(^|&&|\|\||\(|=1) *{other}( |\)|$)", FUNCTIONS[function])


def runs(script, other):
    """Whether `script` names or imports `other`. To import from a program is not to run it."""
    text, path = SCRIPTS[script], Path(other)
    if path.stem not in text:
        return False
    is_beside = path.parent == Path(script).parent
    if re.search(rf"\b{re.escape(path.name)}\b", text) and is_beside and path.suffix or "/".join(path.parts[-2:]) in text:
        return True
    module = rf"(?m)^from {path.parent.name}(\.| import .*\b){path.stem}\b"
    if is_beside:
        module += rf"""|^(from|import) {path.stem}\b|["'/]{path.stem}["']"""
    return re.search(module, text) and not (ROOT / other).read_text().startswith("#!")


class Plan(unittest.TestCase):
    def test_each_step_has_one_command(self):
        self.assertEqual({when for when, _ in PLAN}, {"first", "main", "beside", "last", "release", "chore"})
        self.assertEqual([step for when, step in PLAN if when == "chore"], ["build", "renew"])
        self.assertCountEqual(CHECKS, set(CHECKS))

    def test_each_function_is_a_step_or_serves_one(self):
        self.assertEqual(reached({step.split(":")[0] for _, step in PLAN}, FUNCTIONS, calls), set(FUNCTIONS))
        self.assertCountEqual(re.findall(r"(?m)^source (.*)", code(".ci/step")), files(".ci/steps"))

    def test_each_part_of_a_step_is_planned(self):
        for name, body in FUNCTIONS.items():
            for part in re.findall(r"(?m)^    ([\w-]+)\)", body):
                self.assertIn(f"{name}:{part}", CHECKS)

    def test_each_release_is_upgraded_from(self):
        for file in files("tests/released/*/names.rs"):
            self.assertIn(f"upgrade:{Path(file).parent.name}", CHECKS)

    def test_each_script_is_run(self):
        first = [f"tests/live/clients/{step.split(':')[1]}.py" for step in CHECKS if step.startswith("cases:")]
        first += [script for script in SCRIPTS if script.removeprefix("tests/live/clients/") in STEPS]
        self.assertEqual(set(SCRIPTS) - reached([".ci/run", ".ci/release", *first], SCRIPTS, runs), set(NO_CHECKS))

    def test_each_test_program_that_cargo_test_leaves_out_is_run_whole(self):
        names = re.findall(r'\[\[test\]\]\nname = "(\w+)"\n(?:.+\n)*test = false', "\n".join(map(code, files("*Cargo.toml"))))
        self.assertCountEqual(names, re.findall(r"(?m)^  cargo test --locked --test (\w+)$", STEPS))

    def test_each_live_test_compiles_once(self):
        declared = re.findall(r"(?m)^mod (\w+);", code("tests/live/gate.rs") + code("tests/live/main.rs"))
        present = {Path(Path(file).parts[2]).stem for file in files("tests/live/*.rs") if re.search(r"#\[(tokio::)?test", code(file))}
        for module in present - {"alone"}:
            self.assertEqual(declared.count(module), 1, module)

    def test_only_the_harness_sets_an_election_timeout(self):
        sources = files(*(f"tests/live/*.{end}" for end in ("rs", "py", "js")), ":!tests/live/harness")
        self.assertEqual([file for file in sources if "election_timeout" in code(file)], [])
