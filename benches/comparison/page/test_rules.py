"""The rules of the published figures: python3 -B -m unittest discover -s benches"""

import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

from ..rounds import Sample
from . import plot, text
from .results import FAILED, KAFKA, OURS, Origin, Results, Run

FAST: Sample = {"offered": 50_000, "rate": 50_000, "consumed": 50_000, "p99": 0.002, "e2e p99": 0.004}
SLOW = FAST | {"p99": 0.008, "e2e p99": 0.012}
MISSES: list[Sample] = [{"rate": 48_900}, {"consumed": 48_900}, {"behind": 50_001}, {"errors": 1}, {"neighbour behind": 1}]


def results(ours: list[Sample], theirs: list[Sample], load: str = "50000") -> Results:
    runs = [Run("omb-ladder", load, broker, sample) for broker, samples in ((OURS, ours), (KAFKA, theirs)) for sample in samples]
    return Results(Origin("abc", "hash", "2 cores", "ext4", 30, 100_000, is_trial=False), runs)


def row(of: Results) -> dict[str, str]:
    head, _, cells = (line[2:-2].split(" | ") for line in text.page(of).replace(text.LEGEND, "").splitlines() if line.startswith("|"))
    return dict(zip(head, cells, strict=True))


class Rules(unittest.TestCase):
    def test_a_held_rate_has_ratios(self) -> None:
        cells = row(results([FAST], [SLOW]))
        self.assertEqual([cells[name] for name in ("ratio", "rounds")], ["**4**<br>**3**", "1"])

    def test_readme_leads_with_the_embedded_node_and_three_replicas(self) -> None:
        measured = results([FAST], [SLOW], "20000")
        measured.runs += [Run("replicas", "one", OURS, FAST), Run("embedded", "", OURS, FAST)]
        labels = [line.split("**")[1] for line in text.headlines(measured).splitlines() if line.startswith("| **")]
        self.assertEqual(labels, ["embedded", "three replicas", "one node"])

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

    def test_readme_shows_every_loss(self) -> None:
        self.assertNotIn("OpenMessaging, 50,000/s", text.headlines(results([FAST], [SLOW])))
        for ours in ([FAST | {"e2e p99": 1}], [FAST | MISSES[0]], []):
            self.assertIn("OpenMessaging, 50,000/s", text.headlines(results(ours, [SLOW])))
        self.assertIn("failed on Highwater", text.headlines(results([{}], [], FAILED)))

    def test_the_plot_has_no_point_for_a_missed_rate(self) -> None:
        picture = ElementTree.fromstring(plot.draw(results([FAST | {"e2e p99": 0}], [SLOW | MISSES[0]]), text.NAMES))
        self.assertEqual([len(picture.findall(f"*[@class='{name}']/{{*}}circle")) for name in (OURS, KAFKA)], [2, 0])

    def test_saved_results_come_back(self) -> None:
        saved = results([FAST, SLOW], [SLOW])
        with tempfile.TemporaryDirectory() as folder:
            saved.save(file := Path(folder, "figures.json"))
            self.assertEqual(Results.read(file), saved)
