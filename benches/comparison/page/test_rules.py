"""The rules of the published figures: python3 -B -m unittest discover -s benches"""

import contextlib
import io
import math
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree

from ..rounds import Sample
from ..setting import Setting
from . import meter, omb, plot, run, text
from .results import FAILED, KAFKA, OURS, Origin, Results, Run

FAST: Sample = {"offered": 50_000, "rate": 50_000, "consumed": 50_000, "p99": 0.002, "e2e p99": 0.004}
SLOW = FAST | {"p99": 0.008, "e2e p99": 0.012}
MISSES: list[Sample] = [{"rate": 48_900}, {"consumed": 48_900}, {"behind": 50_001}, {"errors": 1}, {"neighbour behind": 1}]
SETTING = Setting(Path(), Path(), Path(), rounds=3, duration="30s", is_smoke=False, is_trial=False, deadline=math.inf)


def results(ours: list[Sample], theirs: list[Sample], load: str = "50000") -> Results:
    runs = [Run("omb-ladder", load, broker, sample) for broker, samples in ((OURS, ours), (KAFKA, theirs)) for sample in samples]
    return Results(Origin("abc", "hash", "2 cores", "ext4", 30, 100_000, is_trial=False), runs)


def row(of: Results) -> dict[str, str]:
    head, _, cells = (line[2:-2].split(" | ") for line in text.page(of).splitlines() if line.startswith("|"))
    return dict(zip(head, cells, strict=True))


class Rules(unittest.TestCase):
    def test_a_held_rate_has_ratios(self) -> None:
        cells = row(results([FAST], [SLOW]))
        self.assertEqual([cells[name] for name in ("ratio", "rounds")], ["**4**<br>**3**", "1"])

    def test_only_three_rounds_of_full_length_reach_the_pages(self) -> None:
        enough = results([FAST] * 3, [SLOW] * 3, "highest")
        enough.runs.append(Run("omb-ladder", "50000", OURS, FAST))
        cases = [
            (enough, ""),
            (Results(replace(enough.origin, seconds=29), enough.runs), "runs last 29 s"),
            (Results(replace(enough.origin, is_trial=True), enough.runs), "cut short"),
            (Results(enough.origin, enough.runs + [Run("soak", "bulk", OURS, FAST | {"seconds": 15})] * 3), "runs last 15 s"),
            (results([FAST] * 3, [SLOW] * 2, "highest"), "2 of 3 rounds on kafka"),
        ]
        for measured, objection in cases:
            with self.subTest(objection), tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()) as said:
                root, trial = Path(folder), Path(folder, "smoke")
                (root / "docs").mkdir()
                (root / text.PAGE).write_text(text.BEGIN + text.END)
                self.assertEqual(text.publish(root, trial, measured), not objection)
                self.assertIn(objection, said.getvalue())
                written = [home for home in (root, trial) if home.exists() and "Commit abc" in (home / text.PAGE).read_text()]
                self.assertEqual(written, [trial if objection else root])

    def test_added_rounds_join_the_saved_ones_and_the_brokers_still_take_turns(self) -> None:
        saved = Results(results([], []).origin)
        plan = run.Plan(["bulk"], [KAFKA, OURS], {}, {}, {}, [], 0, None, Path(), is_adding=True)
        with tempfile.TemporaryDirectory() as folder, mock.patch.object(run, "Comparison") as fake, contextlib.redirect_stderr(io.StringIO()):
            fake.return_value.measure.return_value = [("held", FAST)]
            file, setting = Path(folder, "figures.json"), replace(SETTING, rounds=1)
            for _ in range(3):
                self.assertTrue(run.compare(setting, plan, saved, file))
                saved = Results.read(file)
            self.assertEqual([each.broker for each in saved.runs], [KAFKA, OURS, OURS, KAFKA, KAFKA, OURS])
            self.assertEqual(saved.objections(), [])
            run.compare(setting, replace(plan, is_adding=False), saved, file)
            self.assertEqual(saved.rounds("bulk", OURS), 1)

    def test_a_broker_whose_compiler_never_settles_gets_no_longer_rest_after_the_fill(self) -> None:
        def seconds_until_measured(compiler_cores: float) -> float:
            now, filled = [0.0], []

            def ask(command: str, value: float = 0) -> Sample:
                now[0] += value if command == "measure" else 0
                return FAST | {"consumed": 0, "seconds": value}

            def is_full(*_: object) -> int:
                filled.append(now[0])
                return 1

            worker, brokers = omb.Worker(SETTING, ""), mock.Mock(setting=SETTING, compiler_seconds=lambda: now[0] * compiler_cores)
            with (
                mock.patch.multiple(omb, deleted_records=is_full, metered=lambda *_: contextlib.nullcontext({})),
                mock.patch.multiple(worker, ask=ask, opened=lambda *_, **__: contextlib.nullcontext("topic")),
                mock.patch("time.monotonic", lambda: now[0]),
            ):
                next(worker.ladder(brokers, [20_000]))
            return now[0] - SETTING.seconds - filled[0]

        self.assertEqual(seconds_until_measured(0), seconds_until_measured(1))
        self.assertGreaterEqual(seconds_until_measured(0), meter.REST_SECONDS)

    def test_conditions_stand_in_the_report_and_not_on_the_page(self) -> None:
        measured = results([FAST | {"seconds": 30, "lag": 0.123}], [SLOW])
        self.assertEqual(["123 ms" in write(measured) for write in (text.page, text.report)], [False, True])

    def test_one_missed_round_on_either_side_leaves_no_ratio_and_no_latency(self) -> None:
        for miss in MISSES:
            rounds = [FAST, FAST | miss, FAST]
            for broker, cells in ((OURS, row(results(rounds, [SLOW]))), (KAFKA, row(results([SLOW], rounds)))):
                with self.subTest(miss=miss, broker=broker):
                    self.assertNotIn("ratio", cells)
                    self.assertIn("**rate not held** in 1 of 3 rounds", cells[text.NAMES[broker]])
                    self.assertNotIn("p99", cells[text.NAMES[broker]])

    def test_rounds_show_their_range_and_count(self) -> None:
        cells = row(results([FAST, SLOW, FAST], [SLOW]))
        self.assertIn("p99 2 ms (2 ms to 8 ms)", cells["Highwater"])
        self.assertEqual(cells["rounds"], "3 / 1")

    def test_a_higher_rate_is_better_but_a_lower_bound_has_no_ratio(self) -> None:
        self.assertEqual(row(results([{"rate": 6}], [{"rate": 3}], "highest"))["ratio"], "**2**")
        self.assertNotIn("ratio", row(results([{"rate": 6}], [{"rate": 3, "at least": 1}], "highest")))

    def test_a_busy_compiler_is_named(self) -> None:
        self.assertIn("JIT not settled: 20 %", text.page(results([FAST], [SLOW | {"compiler": 0.2}])))
        self.assertNotIn("JIT not settled", text.page(results([FAST], [SLOW | {"compiler": 0.01}])))

    def test_a_failed_run_is_shown(self) -> None:
        self.assertIn("failed on Highwater", text.page(results([{}], [], FAILED)))

    def test_the_plot_has_no_point_for_a_missed_rate(self) -> None:
        picture = ElementTree.fromstring(plot.draw(results([FAST | {"e2e p99": 0}], [SLOW | MISSES[0]]), text.NAMES))
        self.assertEqual([len(picture.findall(f"*[@class='{name}']/{{*}}circle")) for name in (OURS, KAFKA)], [2, 0])

    def test_saved_results_come_back(self) -> None:
        saved = results([FAST, SLOW], [SLOW])
        with tempfile.TemporaryDirectory() as folder:
            saved.save(file := Path(folder, "figures.json"))
            self.assertEqual(Results.read(file), saved)
