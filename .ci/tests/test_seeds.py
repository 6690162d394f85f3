"""Runs the release's step `search` in a small repository, with a stand-in for the simulator."""

import re
import shutil

from test_commands import CI, ENV, Repository

# A range has 10,000 seeds and takes 600 s. The file `target/on-SCENARIO` changes the scenario's next range.
SIMULATOR = r"""#!/bin/bash
echo "$*" >> target/ranges
if [ -e target/on-$2 ]; then mv target/on-$2 target/once; . target/once; fi
echo "10000 seeds in 600.0 s, 2.500 simulated hours"
exit ${status:-0}
"""
FAILS = r"printf 'FAILED seed 7: I3\tis broken\n  run it again: it\n'; status=1"
PROGRAMS = {
    ".ci/step": '#!/bin/bash\nset -e\n[ $1 = tools ] || echo $1 >> target/ran\n. .ci/simulation.sh\nexport RELEASE=$PPID\n[ $1 != search ] || search\n',
    ".ci/soak-build": "#!/bin/sh\necho soak >> target/builds; mkdir -p target/soak; cp target/simulator target/soak/highwater-sim",
    "target/bin/cargo": "#!/bin/sh\necho $4 >> target/builds; mkdir -p target/$4; cp target/simulator target/$4/highwater-sim; . target/building",
    "target/bin/rustc": "#!/bin/sh\necho $PWD/target/rust/lib",
    "target/simulator": SIMULATOR,
    "target/building": "",
}
NODES = ["log", "own_log", "raft", "regions", "sim", "kafka"]
COUNTED = ["damage"] * 10 + ["quorum", "forgetting", "aimed", "mirror", "space"] * 2


class Seeds(Repository):
    def setUp(self):
        super().setUp()
        for name, text in PROGRAMS.items():
            self.program(name, text)
        shutil.copy(CI / "steps/simulation.sh", self.root / ".ci")
        self.write(".ci/plan", "release search\nrelease a\n")
        self.write(".ci/seeds.tsv", "")
        self.commit()
        self.call(".ci/release --candidate HEAD")

    def program(self, name, text):
        self.write(name, text)
        (self.root / name).chmod(0o755)

    def read(self, name):
        return (self.root / name).read_text()

    def search(self, status=0, line=".ci/seeds.py run", ran=None):
        """Returns the scenario of each range that ran."""
        self.write("target/ranges", "")
        self.output = self.call(f"env PYTHONPATH=target PATH={self.root}/target/bin:{ENV['PATH']} {line}", status, ran)
        return [words.split()[1] for words in self.read("target/ranges").splitlines()]

    def fail_and_mend(self):
        self.write("target/on-quorum", FAILS)
        self.search(1)
        self.commit()

    def test_each_scenario_of_the_simulator_gets_its_seeds_or_its_time(self):
        scenarios = re.findall(r'(?m)^ +Self::new\(\s*"(\w+)"', (CI.parent / "tests/src/cluster/scenario.rs").read_text())
        self.assertCountEqual(self.search(), COUNTED + NODES + [name for name in scenarios if name not in COUNTED])
        firsts = re.findall(r"(?m)^--(?:scenario|node) \w+ --seed (\d+) --seconds 30 --keep-going$", self.read("target/ranges"))
        self.assertGreater(len(set(firsts)), 30)
        self.assertIn("--node raft ", self.read("target/ranges"))
        self.assertEqual(self.read(".ci/seeds.tsv").count("\ncount\tdamage\t"), 1)
        self.assertEqual(self.search(), [])
        self.assertEqual(self.read("target/builds"), "search\n")

    def test_named_scenarios_run_alone(self):
        self.assertEqual(self.search(1, ".ci/seeds.py run quorum far"), ["quorum", "far", "quorum"])
        self.assertEqual(self.search(1, ".ci/seeds.py run quorom"), [])
        self.assertIn("no scenario is called quorom", self.output)

    def test_one_seed_or_second_too_few_is_not_enough(self):
        self.write("target/on-space", "echo 9999 seeds in 600.0 s, 1.0 simulated hours; exit")
        self.write("target/on-far", "echo 999999 seeds in 599.0 s, 1.0 simulated hours; exit")
        ranges = self.search()
        self.assertEqual((ranges.count("space"), ranges.count("far")), (3, 2))

    def test_the_fast_simulator_runs_where_it_can_be_built(self):
        self.program("target/rust/bin/llvm-profdata", "")
        self.search()
        self.assertEqual(self.read("target/builds"), "soak\n")

    def test_a_sitting_goes_on_where_the_last_stopped_however_long_that_took(self):
        self.write(".ci/release.tsv", "search\tpassed\t0000\t99999\t-\n")
        self.call(".ci/release --candidate HEAD")
        self.write("target/on-aimed", "kill $RELEASE; exec sleep 500")
        self.assertEqual(self.search(1, ".ci/release 600", "search"), ["damage", "quorum", "forgetting", "aimed"])
        self.commit()
        ranges = self.search(0, ".ci/release 600", "search a")
        self.assertEqual([ranges.count(name) for name in ("damage", "quorum", "aimed")], [9, 1, 2])
        self.assertEqual(self.call("git status --short"), " M .ci/release.tsv\n M .ci/seeds.tsv\n")

    def test_an_interrupt_hides_no_failed_seed(self):
        self.write("target/on-damage", "trap 'sleep 0.3; echo FAILED seed 7: I3; trap - TERM; kill $$' TERM; kill $RELEASE; while :; do :; done")
        self.assertEqual(self.search(1, ".ci/release 600", "search"), ["damage"])
        self.assertIn("damage", self.search(1, ".ci/release 600", "search a"))
        self.assertIn("0 of 24 scenarios lack seeds, and 1 failed seeds are open", self.output)

    def test_a_kill_hides_no_failed_seed(self):
        self.write("target/on-damage", f"{FAILS}; until grep -q ^failure .ci/seeds.tsv; do sleep 0.01; done; kill -9 $PPID; exit")
        self.search(-9)
        self.assertRegex(self.call(".ci/seeds.py status", 1), r"version: 1 seeds(.*\n)*FAILED damage:7 at \w+: I3 is broken\n.* --scenario damage --seed 7\n")

    def test_a_panic_a_crash_and_a_hang_are_failures(self):
        self.write("target/on-raft", "echo 'a seed panicked; run it again: cargo run -- --node raft --seed 8 --trace' >&2; exit 101")
        self.write("target/on-far", f"{FAILS}; kill -9 $$")
        self.write("target/on-wide", "status=1")
        self.search(1)
        self.assertCountEqual(re.findall(r"(?m)^failure\t(\w+)", self.read(".ci/seeds.tsv")), ["raft", "far", "far", "wide"])
        self.assertIn("--node raft --seed 8\n", self.output)
        self.commit()
        self.call(".ci/release --candidate HEAD")
        self.write("target/sitecustomize.py", "import threading\ntimer = threading.Timer\nthreading.Timer = lambda _, end: timer(0.1, end)")
        self.write("target/simulator", "#!/bin/sh\nif [ $2 = damage ]; then exec sleep 500; else kill $$; fi")
        self.search(1)
        self.assertRegex(self.output, r"FAILED damage:\d+ .* hung")

    def test_a_scenario_with_many_open_seeds_waits(self):
        self.write("target/on-damage", "seq -f 'FAILED seed %g: I3' 10; status=1")
        ranges = self.search(1)
        self.assertEqual((ranges.count("damage"), ranges.count("quorum")), (1, 2))

    def test_after_the_mend_of_a_stall_the_counts_go_on(self):
        self.fail_and_mend()
        self.assertEqual(self.search(1), [])
        self.call(".ci/seeds.py stall HEAD quorum:7")
        self.assertEqual(self.search(), [])
        self.assertIn("version: 380000 seeds, 95.0 simulated hours\nfailed: 1 seeds, of which 0 are mended as losses and 1 as", self.output)

    def test_after_the_mend_of_a_loss_the_counts_that_it_concerns_begin_anew(self):
        self.fail_and_mend()
        self.call(".ci/seeds.py loss HEAD quorum:7 --anew far,space")
        self.assertCountEqual(self.search(), ["quorum", "quorum", "space", "space", "far"])
        self.assertIn("candidate: 380000 seeds, 95.0 simulated hours\ndrawn for this version: 430000 seeds, 107.5", self.output)

    def test_a_loss_takes_the_pass_back_unless_the_seeds_ran_with_its_mend(self):
        self.search(0, ".ci/release 600")
        self.call(".ci/seeds.py loss HEAD --anew far")
        self.call(".ci/release --status")
        self.commit()
        self.call(".ci/seeds.py loss HEAD --anew far")
        self.assertIn("MISSING search", self.call(".ci/release --status", 1))
        self.assertEqual(self.search(0, ".ci/release 600", "search"), ["far"])

    def test_a_new_candidate_or_version_drops_the_counts_and_keeps_open_seeds(self):
        self.fail_and_mend()
        self.call(".ci/release --candidate HEAD")
        self.assertRegex(self.call(".ci/seeds.py status", 1), r"candidate: 0 seeds.*\n.*version: 380000 (.*\n)*FAILED quorum:7")
        self.write("Cargo.toml", 'version = "2"')
        self.commit()
        self.assertIn("no candidate", self.call(".ci/seeds.py run", 1))
        self.call(".ci/release --candidate HEAD")
        self.assertRegex(self.call(".ci/seeds.py status", 1), r"version: 0 (.*\n)*FAILED quorum:7")

    def test_a_mend_of_another_history_does_not_count(self):
        self.fail_and_mend()
        self.call(".ci/seeds.py stall HEAD quorum:7")
        self.commit("--amend")
        self.call(".ci/seeds.py status", 1)
        self.call(".ci/seeds.py stall HEAD quorum:7")
        self.call(".ci/seeds.py status")

    def test_a_changed_checkout_gets_no_seeds(self):
        self.write("target/building", "touch new.rs")
        for _ in "during the build", "before it":
            self.assertEqual(self.search(1), [])
            self.assertIn("new.rs", self.output)

    def test_a_later_build_does_not_change_the_simulator(self):
        self.write("target/on-damage", "rm target/search/highwater-sim")
        self.search()

    def test_no_mend_is_recorded_during_a_search(self):
        self.write("target/on-damage", ".ci/seeds.py loss HEAD --anew far 2> target/refusal")
        self.search()
        self.assertIn("a search runs", self.read("target/refusal"))

    def test_bad_input_is_named_and_changes_nothing(self):
        self.fail_and_mend()
        for words, error in {
            "stall HEAD~ quorum:7": "already had",
            "stall nowhere quorum:7": "nowhere is not",
            "stall HEAD quorum:7 quorum:8": "called quorum:8",
            "loss HEAD quorum:7 --anew quorom": "called quorom",
        }.items():
            self.assertIn(error, self.call(f".ci/seeds.py {words}", 1))
        self.assertEqual(self.call("git status --short"), "")
        for line in "<<<<<<< HEAD", "count\tfar\t0\tmany\t1\t1\t-":
            self.write(".ci/seeds.tsv", line)
            self.assertIn("line 1 of .ci/seeds.tsv", self.call(".ci/release --status", 1))
