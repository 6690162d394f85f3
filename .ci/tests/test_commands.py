"""Runs .ci/run and .ci/release in a small repository whose steps are stand-ins."""

import fcntl
import os
import shutil
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parents[1]
PLAN = "first tools\nfirst tests\nmain unit\nbeside lint\nlast smoke\nrelease a\nrelease b:1\nrelease b:2\nchore build\n"
STEP = '#!/bin/bash\n[ "$1" = tools ] || echo "$1" >> target/ran\n[ ! -e "target/$1" ] || . "target/$1"\n'
ENV = {"PATH": os.environ["PATH"]}
# On a busy machine a step can run before the call that starts it has returned.
LATE_START = """
import os, subprocess
start = subprocess.Popen.__init__
def late(self, command, **options):
    start(self, command, **options)
    while command[-1] == "a" and not os.path.exists("target/sent"):
        os.sched_yield()
subprocess.Popen.__init__ = late
"""
# What .ci/search runs. Two scenarios fail with many seeds, and the next turn interrupts the release.
SEARCHED = {
    "target/cargo": "#!/bin/sh",
    "tests/fuzz/guided/run": "#!/bin/sh",
    "target/search/highwater-sim": r"""#!/bin/sh
case $1 in
  --help) printf 'Scenarios:\n  first one\n  last one\n' ;;
  --scenario) for seed in $(seq 50); do printf 'FAILED seed %s:\tI3\n  run it again: %s %s\n' $seed $2 $seed; done; false ;;
  *) kill $RELEASE; sleep 500 ;;
esac
""",
}
# A simulator whose scenario `damage` fails, and which interrupts the search in its tenth turn.
COUNTED = r"""#!/bin/sh
[ $1 != --help ] || exec printf 'Scenarios:\n  plain one\n  damage one\n'
echo >> target/turns
[ $(wc -l < target/turns) -lt 11 ] || exec kill $(cut -d ' ' -f 4 /proc/$PPID/stat)
echo "100 seeds in $7.0 s, 1.500 simulated hours"
[ $2 != damage ]
"""


class Repository(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        files = {".ci/plan": PLAN, ".ci/step": STEP, ".ci/release.tsv": "", ".gitignore": "target", "Cargo.toml": 'version = "1"'}
        for name, text in files.items():
            self.write(name, text)
        (self.root / ".ci/step").chmod(0o755)
        for name in "run", "release", "record.py", "seeds.py":
            shutil.copy(CI / name, self.root / ".ci")
        self.call("git init")
        self.commit()

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def call(self, line, status=0, ran=None):
        """Checks a command's exit status and the steps that it ran, and returns its output."""
        self.write("target/ran", "")
        done = subprocess.run(line.split(), cwd=self.root, env=ENV, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        if ran is not None:
            self.assertCountEqual((self.root / "target/ran").read_text().split(), ran.split())
        return done.stdout + done.stderr

    def check_nothing_outlives(self):
        with (self.root / "target/lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
        self.assertFalse((self.root / "target/outlived").exists())

    def commit(self, flags=""):
        self.call("git add .")
        self.call(f"git -c user.name=test -c user.email=test@example.invalid commit -m change {flags}")


class Run(Repository):
    def test_a_failure_in_any_group_fails_the_run_at_its_end(self):
        steps = "tests unit lint smoke"
        self.call(".ci/run", ran=steps)
        for step in steps.split():
            self.write(f"target/{step}", "exit 3")
            self.assertRegex(self.call(".ci/run", 1, ran=steps), rf"FAILED {step}: \d+ s")
            self.write(f"target/{step}", "true")

    def test_the_end_of_the_output_says_why_each_step_has_failed(self):
        self.write("target/tests", "printf 'thread panicked at a.rs\\nits message\\n'; seq 500; exit 3")
        self.write("target/unit", "echo an error that was expected")
        self.write("target/lint", "echo other words; exit 3")
        end = "\n".join(self.call(".ci/run", 1).splitlines()[-30:])
        self.assertIn("why tests has failed\nthread panicked at a.rs\nits message\n", end)
        self.assertIn("why lint has failed\nother words\n===", end)

    def test_steps_run_by_name(self):
        self.call(".ci/run lint b", ran="lint b:1 b:2")
        self.call(".ci/run lint c", 2, ran="")

    def test_an_interrupted_run_ends_its_processes(self):
        self.write("target/start", "RUN=$$ exec .ci/run a")
        self.write("target/a", 'exec 9> target/lock; flock 9; timeout 600 sh -c "kill $RUN; sleep 500; touch target/outlived"')
        self.call("sh target/start", -signal.SIGTERM)
        self.check_nothing_outlives()


class Steps(Repository):
    def test_clippy_checks_the_other_workspaces(self):
        self.write("target/cargo", '#!/bin/sh\necho "$@"')
        (self.root / "target/cargo").chmod(0o755)
        env = os.environ | {"PATH": f"{self.root}/target:{ENV['PATH']}"}
        output = subprocess.check_output([CI / "step", "other_clippy"], env=env, text=True)
        self.assertIn("rskafka/Cargo.toml", output)


class Release(Repository):
    def setUp(self):
        super().setUp()
        self.call(".ci/release --candidate HEAD")

    def test_an_interrupted_run_ends_its_processes_and_goes_on_in_a_clone(self):
        self.write("target/b:2", 'exec 9> target/lock; flock 9; timeout 600 sh -c "kill $PPID; sleep 500; touch target/outlived"')
        self.assertIn("interrupted", self.call(".ci/release 600", 1, ran="a b:1 b:2"))
        self.check_nothing_outlives()
        self.assertIn("MISSING b:2: not run", self.call(".ci/release --status", 1, ran=""))
        self.commit()
        self.call("git clone . target/clone")
        self.root /= "target/clone"
        self.call(".ci/release 600", ran="b:2")
        self.call(".ci/release --status", ran="")

    def test_an_interrupt_while_a_step_starts_ends_its_processes(self):
        self.write("target/sitecustomize.py", LATE_START)
        self.write("target/a", 'exec 9> target/lock; flock 9; kill $PPID; touch target/sent; sleep 500; touch target/outlived')
        self.assertIn("interrupted", self.call("env PYTHONPATH=target .ci/release 600", 1, ran="a"))
        self.check_nothing_outlives()

    def test_the_limit_of_time_ends_a_step(self):
        self.write("target/a", "sleep 500")
        self.assertIn("the time is over", self.call(".ci/release 0.02", 1))
        self.assertIn("3 of 3", self.call(".ci/release --status", 1))

    def test_a_step_that_would_not_fit_lets_the_others_go_first(self):
        self.write(".ci/release.tsv", "a\tpassed\t0000\t99999\t-\n")
        self.call(".ci/release --candidate HEAD")
        self.call(".ci/release 600", 1, ran="b:1 b:2")

    def test_a_failed_step_stays_failed_until_it_passes_by_name(self):
        self.write("target/a", "exit 77")
        self.call(".ci/release 600", 1, ran="a b:1 b:2")
        self.write("target/a", "echo cannot run: no internet; exit 77")
        self.call(".ci/release 600 a", 1, ran="a")
        self.write("target/a", "true")
        self.call(".ci/release 600", 1, ran="")
        self.call(".ci/release 600 a b", ran="a b:1 b:2")

    def test_a_clone_learns_what_a_search_has_found(self):
        for name, text in SEARCHED.items():
            self.write(name, text)
            (self.root / name).chmod(0o755)
        shutil.copy(CI / "search", self.root / ".ci")
        self.commit()
        self.write("target/a", "RELEASE=$PPID CARGO_TARGET_DIR=$PWD/target PATH=$PWD/target:$PATH .ci/search 600")
        self.assertIn("interrupted", self.call(".ci/release 600 a", 1))
        self.commit()
        self.call("git clone . target/clone")
        status = self.call("target/clone/.ci/release --status", 1)
        self.assertRegex(status, r"a: failed .* FAILED scenario last from seed \d+; the output is in target/failures/")
        self.assertRegex(status, r"\| FAILED seed 1: I3 \|.* run it again: first 1 \|.* and \d+ more lines")

    def test_a_search_weights_its_scenarios_and_adds_up_their_turns(self):
        for name, text in (SEARCHED | {"target/search/highwater-sim": COUNTED}).items():
            self.write(name, text)
            (self.root / name).chmod(0o755)
        shutil.copy(CI / "search", self.root / ".ci")
        # The eight turns of a round have 15 shares, each of 30 s.
        output = self.call(f"env PATH={self.root}/target:{ENV['PATH']} .ci/search 15", 1)
        self.assertRegex(output, r"\ndamage +200 +480 +3.0\n(.*\n)*plain +200 +60 +3.0\n(.*\n)*all +1000 +720 +15.0\n=== 2 failures")

    def test_the_record_has_the_first_words_of_a_failure(self):
        self.write("target/a", r"printf 'ok\nFAIL: test_x\npanicked at a.rs:\nseed\0 7%0999d\nok\n'; false")
        self.call(".ci/release 600 a", 1)
        self.assertRegex(self.call(".ci/release --status", 1), r"exit status 1 \| FAIL: test_x \| panicked at a.rs: seed 70{,300}\n")

    def test_a_step_that_leaves_something_out_has_not_passed(self):
        for line in "left out go: none", "test x ... SKIPPED, no root", "ok   java left out: not built", "OK (skipped=2)":
            self.write("target/a", f"echo '{line}'")
            self.assertIn("MISSING a: left out", self.call(".ci/release 600", 1))

    def test_what_a_machine_cannot_run_is_listed_and_not_missing(self):
        self.write("target/a", "echo cannot run: no internet; exit 77")
        self.write("target/b:2", "echo 'left out franz-go, 3 (design): why'")
        self.assertRegex(self.call(".ci/release 600"), "a: cannot run at .*no internet")

    def test_passes_count_from_the_candidate_on(self):
        self.call(".ci/release 600")
        self.write("src/lib.rs", "one\ntwo\n")
        self.commit()
        self.assertIn("1 file changed, 2 insertions", self.call(".ci/release --status"))
        self.call(".ci/release 600 a")
        self.call(".ci/release --candidate HEAD")
        self.call(".ci/release 600", ran="b:1 b:2")

    def test_passes_of_another_history_do_not_count(self):
        self.commit()
        self.call(".ci/release 600")
        self.commit("--amend")
        self.assertIn("3 of 3", self.call(".ci/release --status", 1))

    def test_passes_of_another_version_do_not_count(self):
        self.call(".ci/release 600")
        self.write("Cargo.toml", 'version = "2"')
        self.commit()
        self.assertIn("no candidate", self.call(".ci/release --status", 1))

    def test_a_changed_checkout_gets_no_pass(self):
        self.write("target/a", "echo >> Cargo.toml")
        self.assertIn("changed meanwhile", self.call(".ci/release 600", 1, ran="a"))
        self.assertIn("Cargo.toml", self.call(".ci/release 600", 1, ran=""))
        self.assertIn("3 of 3", self.call(".ci/release --status", 1))

    def test_a_second_run_is_refused(self):
        self.write("target/a", ".ci/release 600 b 2>&1 | grep 'another .ci/release' && .ci/release --status | grep MISSING")
        self.call(".ci/release 600 a", ran="a")

    def test_a_full_disk_does_not_block_the_next_run(self):
        self.write("target/a", "ln -s /dev/full .ci/release.tsv.partial; false")
        self.assertIn("cannot write", self.call(".ci/release 600", 1, ran="a"))
        self.call(".ci/release 600 b", ran="b:1 b:2")

    def test_a_shallow_clone_is_named(self):
        self.commit()
        self.call(f"git clone --depth 1 file://{self.root} target/clone")
        self.assertIn("--unshallow", self.call("target/clone/.ci/release --status", 1))

    def test_bad_input_is_named(self):
        self.assertIn("called lint", self.call(".ci/release 600 lint", 1, ran=""))
        self.assertIn("nowhere is not", self.call(".ci/release --candidate nowhere", 2))
        self.write(".ci/release.tsv", "<<<<<<< HEAD\n")
        self.assertIn("line 1", self.call(".ci/release --status", 1))
