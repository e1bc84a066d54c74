"""Statistical comparisons between arms, written as sentences for the report."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from ps.experiments.config_file import Report
from ps.experiments.seed_aggregation import ArmSummary
from ps.experiments.statistics import BOOTSTRAP_MIN_PAIRS, SIGN_TEST_MIN_PAIRS, Interval, Ranking, rank_arms

GapFormatter = Callable[[Interval], str]
COST_NAMES = {"seconds": ("Seconds", "s"), "mb": ("Bytes", "MB")}


@dataclass(frozen=True)
class Comparison:
    """The result of comparing one metric across arms with the same time axis and conditions."""

    measure: str
    sentence: str
    leader: str | None
    gaps: tuple[tuple[str, str, int], ...]  # (arm, gap to the leader, number of seed pairs), closest first


def compare_arms(group: Sequence[ArmSummary], report: Report, condition: str = "") -> list[Comparison]:
    """Compare arms on the final metric and, if there is a target, on the time and bytes needed to reach it.

    A non-empty `condition` is appended to each finding's title.
    """
    suffix = f" ({condition})" if condition else ""
    comparisons = [_compare_metric(group, report, f"Final {report.metric}{suffix}")]
    if report.target is not None:
        for cost, (name, _) in COST_NAMES.items():
            comparisons.append(_compare_cost(group, cost, f"{name} to {format_target(report)}{suffix}"))
    return comparisons


def format_target(report: Report) -> str:
    """Format the target, such as "accuracy >= 0.97"."""
    return f"{report.metric} {'>=' if report.best == 'max' else '<='} {report.target:g}"


def _compare_metric(group: Sequence[ArmSummary], report: Report, measure: str) -> Comparison:
    values = {summary.arm: summary.final_values() for summary in group}
    ranking = rank_arms(values, report.best)
    if ranking is None:
        return Comparison(measure, f"{measure}: no finite value was logged.", None, ())
    mean = float(np.mean([*values[ranking.leader].values()]))
    head = f"{measure}: {'highest' if report.best == 'max' else 'lowest'} for {ranking.leader}, on average {mean:.4g}."
    return _make_finding(measure, head, ranking, _format_difference)


def _compare_cost(group: Sequence[ArmSummary], cost: str, measure: str) -> Comparison:
    unit = COST_NAMES[cost][1]
    values = {summary.arm: summary.log_costs(cost) for summary in group}
    ranking = rank_arms(values, "min")
    if ranking is None:
        reason = "not measured for any arm" if any(summary.reached for summary in group) else "no arm reached it"
        return Comparison(measure, f"{measure}: {reason}.", None, ())
    mean = math.exp(float(np.mean([*values[ranking.leader].values()])))
    leader, incomplete = ranking.leader, [summary for summary in group if summary.reached < len(summary.runs)]
    mean_text = f"{mean:.4g} {unit} (geometric mean)"
    head = (
        f"{measure}: {_format_success_count(leader, group)}, {mean_text}."
        if incomplete
        else f"{measure}: fewest for {leader}, {mean_text}."
    )
    finding = _make_finding(measure, head, ranking, _format_ratio)
    names = [summary.arm for summary in incomplete]
    counts = _join([f"{summary.arm} in {summary.reached} of {len(summary.runs)} runs" for summary in incomplete], names)
    tail = f" Reached by {counts}; only those runs are included." if incomplete else ""
    return Comparison(measure, finding.sentence + tail, finding.leader, finding.gaps)


def _format_success_count(leader: str, group: Sequence[ArmSummary]) -> str:
    [leading] = [summary for summary in group if summary.arm == leader]
    others = [summary.reached for summary in group if summary.arm != leader]
    comparison = ""
    if others and leading.reached >= max(others):
        comparison = ", more than any other" if leading.reached > max(others) else ", as many as any other"
    return f"{leader} reached it in {leading.reached} of {pluralize(len(leading.runs), 'run')}{comparison}"


def _make_finding(measure: str, head: str, ranking: Ranking, format_gap: GapFormatter) -> Comparison:
    behind = tuple(
        (arm, "no seeds in common", 0) if lead is None else (arm, format_gap(lead), lead.n)
        for arm, lead in ranking.leads.items()
    )
    return Comparison(measure, f"{head} {_conclusion(ranking, behind)}", ranking.leader, behind)


def _conclusion(ranking: Ranking, behind: Sequence[tuple[str, str, int]]) -> str:
    if not behind:
        return "There is no other arm to compare with."
    if ranking.won:
        arm, gap, _ = behind[0]
        return f"Significantly better than all others; the runner-up is {arm}, {gap}."
    unbeaten = [(arm, gap) for arm, gap, _ in behind if arm not in ranking.beaten]
    ahead = [pair for pair in unbeaten if (lead := ranking.leads[pair[0]]) is not None and lead.high < 0]
    tied = [pair for pair in unbeaten if _has_bounds(ranking.leads[pair[0]]) and pair not in ahead]
    undecided = [pair for pair in unbeaten if not _has_bounds(ranking.leads[pair[0]])]
    sentences = [f"On common seeds, however, it loses to {_list_arms(ahead)}."] if ahead else []
    sentences += [f"No significant difference from {_list_arms(tied)}."] if tied else []
    sentences += [f"Too few seeds to compare with {_list_arms(undecided)}."] if undecided else []
    sentences += [f"Better than {_join(ranking.beaten, ranking.beaten)}."] if ranking.beaten else []
    return " ".join(sentences)


def _list_arms(arms: Sequence[tuple[str, str]]) -> str:
    """List arms by name, giving the gap only for the closest one. The table has the other gaps."""
    names = [arm for arm, _ in arms]
    return _join([f"{names[0]} ({arms[0][1]})", *names[1:]], names)


def _join(texts: Iterable[str], names: Iterable[str]) -> str:
    """Join with commas, or with semicolons if a name contains a comma, as in topk:ratio=0.01,warmup=100."""
    return ("; " if any("," in name for name in names) else ", ").join(texts)


def _has_bounds(lead: Interval | None) -> bool:
    return lead is not None and not math.isnan(lead.low)


def pluralize(n: int, noun: str) -> str:
    """Format a count with its noun: "1 pair", "2 pairs"."""
    return f"{n} {noun}" if n == 1 else f"{n} {noun}s"


def describe_method(comparisons: Sequence[Comparison]) -> str:
    """Describe the statistical method and its limits at this number of seeds; "" if nothing was compared."""
    pairs = [n for finding in comparisons for _, _, n in finding.gaps if n]
    if not pairs:
        return ""
    least, most = min(pairs), max(pairs)
    count = pluralize(most, "pair") if least == most else f"{least} to {most} pairs"
    head = f"Arms are compared seed by seed ({count})"
    if most == 1:
        return f"{head}. One seed supports no conclusion: use at least 3, preferably 6."
    bootstrap = "by a bootstrap of the studentized mean difference, which assumes no particular distribution"
    bootstrap += " (by Student's t if most differences are nearly equal)"
    t_test = "by Student's t on the paired differences, which assumes that they are normally distributed"
    caveat = " No distribution-free test reaches 95% with fewer than 6 pairs, so treat small leads with caution."
    method = bootstrap if least >= BOOTSTRAP_MIN_PAIRS else t_test
    if least < BOOTSTRAP_MIN_PAIRS <= most:
        method = f"{bootstrap}; below {BOOTSTRAP_MIN_PAIRS} pairs {t_test}"
    scope = "Each interval applies to one comparison; an arm wins only if all of its comparisons are significant."
    return f"{head}, {method}.{caveat if least < SIGN_TEST_MIN_PAIRS else ''} {scope}"


def _format_difference(lead: Interval) -> str:
    return f"{lead.mean:.3g} worse{_format_interval(lead.low, lead.high)}"


def _format_ratio(lead: Interval) -> str:
    low, high = (math.exp(end) for end in (lead.low, lead.high))
    return f"{math.exp(lead.mean):.3g} times as much{_format_interval(low, high)}"


def _format_interval(low: float, high: float) -> str:
    return ", no interval" if math.isnan(low) else f", 95% CI {low:.3g} to {high:.3g}"
