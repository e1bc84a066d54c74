"""Regenerate the `<!-- from the code: NAME -->` blocks of the manual. Run as `python docs/generate.py`."""

from __future__ import annotations

import ast
import csv
import dataclasses
import inspect
import io
import os
import re
import textwrap
import tokenize
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pydantic
import typer
import yaml  # type: ignore[import-untyped, unused-ignore]

import ps
from ps.cli import help_sections, run
from ps.cli.main import COMMANDS, app
from ps.compression import COMPRESSORS, Codec
from ps.config import FLAG_OPTIONS, ParameterRule, RunConfig
from ps.config.conflicts import CONFLICTS
from ps.consistency import CONSISTENCY, Consistency
from ps.launch.config_file import flag_names
from ps.metrics import METRICS
from ps.optim import OPTIMIZERS, SCHEDULES, WRAPPERS, Optimizer, Schedule, Wrapper
from ps.stragglers import STRAGGLERS, Stragglers

UNBOUNDED = 1 << 31  # bounds this large are not worth documenting
PAGES = Path(__file__).parent
BLOCK = re.compile(r"(?s)(<!-- from the code: (\w+) -->\n).*?(<!-- end -->)")

# Members of ps.Client by topic. Every public member must be listed.
CLIENT = {
    "training": "register pull push push_pull tick log should_stop",
    "batch": "minimize minimise",
    "ahead": "pull_later push_pull_later fetches_next",
    "run": "rank is_chief size clock has_ticked seed lr config set_lr barrier stop close",
    "collectives": "all_reduce all_gather broadcast",
    "mail": "send receive part data_rank data_ranks",
    "steps": "step_to skip_step step_by take_steps can_write write",
    "epochs": "epoch_done epoch_ended epoch_skipped leases data_clock",
    "state": "register_state end_setup state load_state is_resuming",
    "measures": "metrics now busy_s spend bundles push_bytes factors_pay measure_link",
}
SECTIONS = {  # valid values of run options, mostly as links within docs/reference/options.md
    "consistency": "[model](#consistency-models)",
    "optimizer": "[optimizer](#optimizers)",
    "schedule": "[schedule](#schedules)",
    **dict.fromkeys(("compression", "push_compression", "pull_compression"), "[codec](#codecs)"),
    "stragglers": "[stragglers](#stragglers)",
    "servers": "integer 1 to 4,096, or `colocated`",
}
DEFAULTS = {"optimizer": "the script's optimizer, or `sgd:lr=0.1`"}  # resolved outside RunConfig
RULES = {  # fields of a [[parameters]] table
    "match": "glob over parameter names, such as `*.bias`; the last matching rule that sets a field wins",
    "push_compression": "gradient codec",
    "pull_compression": "parameter codec",
    "lr_scale": "learning-rate multiplier",
    "weight_decay": "overrides the optimizer's weight decay",
    "frozen": "stored and pulled, never pushed",
    "slice_elements": "maximum number of elements per slice",
}


def table(head: str, rows: Iterable[Iterable[str]]) -> str:
    """Render a Markdown table. `head` holds the column names, separated by `|`."""
    lines = [f"| {head} |", f"|{' --- |' * (head.count('|') + 1)}"]
    return "\n".join(lines + [f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in row)} |" for row in rows])


def first_sentence(documented: object) -> str:
    """Return the first sentence of a docstring, without the period."""
    text = " ".join((inspect.getdoc(documented) or "").split("\n\n")[0].split())
    return re.split(r"(?<!et al)\.(?= [A-Z`])|[.:]$", text)[0]


# ---- calls ----------------------------------------------------------------------------------------------------------


def signature(kind: type, name: str) -> str:
    """Render a method as `pull(names=None, *, out=None)`, or a property as its name."""
    member = inspect.getattr_static(kind, name)
    if not inspect.isfunction(member):
        return f"`{name}`"
    parameters = list(inspect.signature(member).parameters.values())[1:]
    plain = [parameter.replace(annotation=inspect.Parameter.empty) for parameter in parameters]
    return f"`{name}{inspect.Signature(plain)}`"


def public_names(kind: type) -> list[str]:
    """Return the public member names of a class in declaration order."""
    names = [name for parent in reversed(kind.__mro__) for name in vars(parent) if not name.startswith("_")]
    return list(dict.fromkeys(names))


def members(kind: type, names: Iterable[str] = ()) -> str:
    """Render a table of the named members, or of all public members."""
    chosen = {name: inspect.getattr_static(kind, name) for name in names or public_names(kind)}
    rows = ((signature(kind, name), first_sentence(member)) for name, member in chosen.items())
    return table("Member | Description", rows)


def client(topic: str) -> str:
    """Render the members of `ps.Client` that belong to a topic."""
    known = {name for names in CLIENT.values() for name in names.split()}
    assert known == set(public_names(ps.Client)), (
        f"CLIENT in {__file__} is out of date: {known ^ set(public_names(ps.Client))}"
    )
    return members(ps.Client, CLIENT[topic].split())


def async_members() -> str:
    """Render a table of how `ps.AsyncClient` exposes each member of `ps.Client`."""
    kinds: dict[str, list[str]] = {"Awaitable": [], "Synchronous": [], "Only through `client.sync`": []}
    for name in public_names(ps.Client):
        member = inspect.getattr_static(ps.AsyncClient, name, None)
        is_awaitable = inspect.iscoroutinefunction(member) or name == "should_stop"
        kinds[
            "Only through `client.sync`" if member is None else "Awaitable" if is_awaitable else "Synchronous"
        ].append(f"`{name}`")
    return table("Access | Members", ((how, " ".join(names)) for how, names in kinds.items()))


# ---- options --------------------------------------------------------------------------------------------------------


def valid_values(annotation: Any) -> str:
    """Describe the valid values of an option, based on its JSON Schema."""
    schema = pydantic.TypeAdapter(annotation).json_schema()
    return " or ".join(_values(part) for part in schema.get("anyOf", [schema]) if part.get("type") != "null")


def _values(schema: Mapping[str, Any]) -> str:
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    kind = {"integer": "integer", "number": "number", "string": "string", "boolean": "`true`, `false`"}[schema["type"]]
    if "minimum" in schema and "maximum" in schema:
        return f"{kind} {schema['minimum']:,} to {schema['maximum']:,}"
    signs = {"minimum": ">=", "exclusiveMinimum": ">", "maximum": "<=", "exclusiveMaximum": "<"}
    limits = ", ".join(
        f"{sign} {schema[key]:,}" for key, sign in signs.items() if schema.get(key, UNBOUNDED) < UNBOUNDED
    )
    steps = f", a multiple of {schema['multipleOf']}" if "multipleOf" in schema else ""
    return f"{kind} {limits}{steps}".strip()


def format_default(default: Any) -> str:
    """Format a default value as it is written in a spec string."""
    return "none" if default is None else f"`{str(default).lower()}`"


def comments(kind: type) -> dict[str, str]:
    """Return the trailing comment of each field that the class declares directly."""
    source = textwrap.dedent(inspect.getsource(kind))
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    texts = {token.start[0]: token.string.lstrip("# ") for token in tokens if token.type == tokenize.COMMENT}
    (definition,) = ast.parse(source).body
    assert isinstance(definition, ast.ClassDef)
    fields = (node for node in definition.body if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name))
    return {ast.unparse(node.target): texts.get(node.end_lineno or 0, "") for node in fields}


def options(kind: type, base: type) -> Iterator[tuple[str, str, str, str]]:
    """Yield the name, values, default and description of each option that a plugin adds to `base`."""
    meaning = {name: text for parent in reversed(kind.__mro__) if dataclasses.is_dataclass(parent)
               for name, text in comments(parent).items()}  # fmt: skip
    hints = typing.get_type_hints(kind, include_extras=True)
    shares = dataclasses.is_dataclass(base) and base is not kind
    common = {field.name: field.default for field in dataclasses.fields(base)} if shares else {}
    for field in dataclasses.fields(kind):
        if field.init and field.name != "inner" and common.get(field.name, "none") != field.default:
            assert meaning[field.name], f"{kind.__name__}.{field.name} needs a trailing comment that describes it"
            is_required = field.default is dataclasses.MISSING
            default = "required" if is_required else format_default(field.default)
            yield f"`{field.name}`", valid_values(hints[field.name]), default, meaning[field.name]


def summaries(head: str, registry: Mapping[str, type]) -> str:
    """Render a one-line summary of each plugin in a registry."""
    return table(head, ((f"`{name}`", first_sentence(kind)) for name, kind in registry.items()))


def plugins(registry: Mapping[str, type], base: type) -> str:
    """Render the options of each plugin in a registry, shared options first."""
    rows = [("all", *row) for row in options(base, base)] if dataclasses.is_dataclass(base) else []
    for name, kind in registry.items():
        has_options = any(field.init for field in dataclasses.fields(kind))
        own = list(options(kind, base)) or [("", "", "", f"no {'additional ' if has_options else ''}options")]
        rows += [(f"`{name}`" if not index else "", *row) for index, row in enumerate(own)]
    return table("Name | Option | Values | Default | Description", rows)


def markdown(text: str) -> str:
    """Join the lines of a help paragraph and format its flags as code."""
    return re.sub(
        r"(`[^`]*`)|--[a-z][a-z-]*(?: [A-Z]+\b)?", lambda found: found[1] or f"`{found[0]}`", " ".join(text.split())
    )


def help_text(help: str) -> str:
    """Convert the `[default: ...]` suffix of a help text to a sentence."""
    return markdown(re.sub(r" +\[default: (.*?)\]", r" Default: \1.", help))


def run_options() -> str:
    """Render the `RunConfig` options."""
    rows = []
    for name in FLAG_OPTIONS:
        field = RunConfig.model_fields[name]
        flag = ", ".join(f"`{alias}`" for alias in flag_names(name))
        variable = flag.replace("--", "PS_").replace("-", "_").upper()
        values = SECTIONS.get(name) or valid_values(field.rebuild_annotation())
        default = DEFAULTS.get(name) or format_default(field.default)
        rows.append((flag, variable, values, default, help_text(run.CONFIG_HELP[name])))
    return table("Flag | Variable | Values | Default | Description", rows)


def rules() -> str:
    """Render the fields of a `[[parameters]]` table."""
    assert RULES.keys() == ParameterRule.model_fields.keys(), f"RULES in {__file__}"
    fields = ParameterRule.model_fields
    return table(
        "Key | Values | Description",
        ((f"`{name}`", valid_values(fields[name].rebuild_annotation()), text) for name, text in RULES.items()),
    )


def metrics(kind: str) -> str:
    """Render all counters, gauges, histograms or spans."""
    chosen = [(name, metric) for name, metric in METRICS.items() if metric.kind == kind]
    rows = (
        (f"`{name}`", spec.unit, " ".join(f"`{label}`" for label in spec.labels), spec.help) for name, spec in chosen
    )
    return table("Name | Unit | Labels | Description", rows)


def types(base: Any) -> str:
    """Render the public subclasses of `base`, which may be a union."""
    kinds = [getattr(ps, name) for name in ps.__all__]
    found = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, base)]
    return table("Type | Description", ((f"`ps.{kind.__name__}`", first_sentence(kind)) for kind in found))


def return_type(function: Callable[..., Any]) -> Any:
    """Return the annotated return type of a function."""
    return typing.get_type_hints(function)["return"]


def conflicts() -> str:
    """Render the table of features that cannot be combined."""
    rows = ((row.first.label, row.second.label, row.reason, row.remedy) for row in CONFLICTS)
    text = table("Feature | Cannot be combined with | Reason | Remedy", rows)
    return re.sub(r"--[a-z][a-z-]*|\w+\(\w+=\S+\)|[\w.]*\w[._]\w+", r"`\g<0>`", text)  # flags and identifiers


def cli() -> str:
    """Render an index of the `psctl` commands, followed by a section for each."""
    root: Any = typer.main.get_command(app)
    commands = [root.get_command(None, name) for name in COMMANDS]
    rows = ((f"[`{command.name}`](#psctl-{command.name})", markdown(command.short_help)) for command in commands)
    sections = (block for command in commands for block in command_blocks(command))
    return "\n\n".join([table("Command | Description", rows), *sections])


def command_blocks(command: Any) -> Iterator[str]:
    """Yield the heading, usage, description and flag tables of a command."""
    context = typer.Context(command)
    yield f"## psctl {command.name}"
    arguments = re.sub("[{}]", "", " ".join(command.collect_usage_pieces(context)))
    yield f"```text\npsctl {command.name} {arguments}\n```"
    for paragraph in f"{command.help}\n\n{command.epilog or ''}".strip().split("\n\n"):
        if paragraph.startswith("\b"):  # Click's marker for preformatted text
            yield f"```text{paragraph[1:]}\n```"
        else:
            yield textwrap.fill(markdown(paragraph), 120, break_on_hyphens=False)
    records = {param.name: record for param in command.params if (record := param.get_help_record(context))}
    rows = {name: (f"`{usage.partition(' <')[0]}`", help_text(text)) for name, (usage, text) in records.items()}
    if isinstance(command, help_sections.SectionedCommand):
        for title, names in {**help_sections.SECTIONS, help_sections.OTHER_SECTION: tuple(rows)}.items():
            if section := [rows.pop(name) for name in names if name in rows]:
                yield table(f"{title} | Description", section)
    else:
        yield table("Argument | Description", rows.values())


def contents(folder: Path) -> str:
    """Render the site navigation as a table, with links relative to `folder`."""

    def link(entry: dict[str, str]) -> str:
        ((title, uri),) = entry.items()
        return f"[{title}]({os.path.relpath(PAGES / uri.replace('repository/', '../'), folder)})"

    _home, *sections = yaml.safe_load((PAGES.parent / "mkdocs.yml").read_text())["nav"]
    rows = ((title, " · ".join(map(link, pages))) for section in sections for title, pages in section.items())
    return table("Section | Pages", rows)


def results(path: Path) -> str:
    """Render a CSV file of benchmark results."""
    head, *rows = csv.reader(path.read_text(encoding="utf-8").splitlines())
    return table(" | ".join(head), rows)


GENERATORS: dict[str, Callable[[], str]] = {
    **{f"client_{topic}": partial(client, topic) for topic in CLIENT},
    "async_client": async_members,
    "errors": lambda: types(ps.Error),
    "verdicts": lambda: types(ps.Applied | ps.Gathered | ps.Refused | ps.Accumulated),
    "push_future": lambda: members(return_type(ps.Client.push)),
    "pull_future": lambda: members(return_type(ps.Client.pull_later)),
    "reader": lambda: members(typing.get_args(return_type(ps.connect))[1]),
    "snapshot": lambda: table(
        "Member | Description", ((f"`{name}`", text) for name, text in comments(ps.Snapshot).items())
    ),
    "local_cluster": lambda: members(ps.LocalCluster),
    "run_options": run_options,
    "cli": cli,
    "contents": partial(contents, PAGES),
    "readme_contents": partial(contents, PAGES.parent),
    **{f"results_{path.stem}": partial(results, path) for path in PAGES.glob("benchmarks/data/*.csv")},
    "conflicts": conflicts,
    "rules": rules,
    "consistency": lambda: plugins(CONSISTENCY, Consistency),
    "optimizers": lambda: summaries("Optimizer | Description", OPTIMIZERS),
    "optimizer_options": lambda: plugins(OPTIMIZERS, Optimizer),
    "wrappers": lambda: summaries("Wrapper | Description", WRAPPERS),
    "wrapper_options": lambda: plugins(WRAPPERS, Wrapper),
    "schedules": lambda: summaries("Schedule | Description", SCHEDULES),
    "schedule_options": lambda: plugins(SCHEDULES, Schedule),
    "codecs": lambda: plugins(COMPRESSORS, Codec),
    "stragglers": lambda: summaries("Name | Description", STRAGGLERS),
    "straggler_options": lambda: plugins(STRAGGLERS, Stragglers),
    **{f"{kind}s": partial(metrics, kind) for kind in ("counter", "gauge", "histogram", "span")},
}


def regenerate(text: str) -> str:
    """Return the page text with every generated block brought up to date."""
    return BLOCK.sub(lambda found: f"{found[1]}\n{GENERATORS[found[2]]()}\n\n{found[3]}", text)


def main() -> None:
    """Update all pages and print the paths of those that changed."""
    for page in [PAGES.parent / "README.md", *sorted(PAGES.rglob("*.md"))]:
        text = page.read_text()
        if regenerate(text) != text:
            page.write_text(regenerate(text))
            print(page)


if __name__ == "__main__":
    main()
