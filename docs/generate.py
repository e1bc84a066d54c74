"""`python docs/generate.py`: writes the parts of the pages that are made from the code, those between two marks."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import io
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

import ps
from ps.cli import run
from ps.cli.main import app
from ps.compression import COMPRESSORS, Codec
from ps.config import SPELLED, ParameterRule, RunConfig
from ps.config.conflicts import CONFLICTS
from ps.consistency import CONSISTENCY, Consistency
from ps.metrics import METRICS
from ps.optim import OPTIMIZERS, SCHEDULES, WRAPPERS, Optimizer, Schedule, Wrapper
from ps.stragglers import STRAGGLERS, Stragglers

HUGE = 1 << 31  # no limit that a reader minds
PAGES = Path(__file__).parent
MARKED = re.compile(r"(?s)(<!-- from the code: (\w+) -->\n).*?(<!-- end -->)")

# Members of ps.Client by theme. A new one that is in none of them is an error.
CLIENT = {
    "training": "register pull push push_pull tick log should_stop",
    "batch": "minimize minimise",
    "ahead": "pull_later push_pull_later fetches_next",
    "run": "rank size clock has_ticked seed lr config set_lr barrier stop close",
    "mail": "send receive part data_rank data_ranks",
    "steps": "step_to step_by take_steps can_write write",
    "epochs": "epoch_done epoch_ended epoch_skipped leases data_clock",
    "state": "register_state state load_state",
    "measures": "metrics now busy_s spend bundles push_bytes factors_pay measure_link",
}
SECTIONS = {  # of docs/options.md: what an option of a run may name
    "consistency": "[model](#consistency-models)",
    "optimizer": "[optimizer](#optimizers)",
    "schedule": "[schedule](#schedules)",
    **dict.fromkeys(("compression", "push_compression", "pull_compression"), "[codec](#codecs)"),
    "stragglers": "[stragglers](#stragglers)",
    "servers": "integer 1 to 4,096, or `colocated`",
}
DEFAULTS = {"optimizer": "the script's own, else `sgd:lr=0.1`"}  # where the code has none, as others decide
RULES = {  # fields of a [[parameters]] table
    "match": "pattern of names, as in shells: `*.bias`; where several match, the last one that sets a field holds",
    "push_compression": "codec of their gradients",
    "pull_compression": "codec of their values",
    "lr_scale": "multiplies the learning rate",
    "weight_decay": "instead of the optimizer's own",
    "frozen": "stored and pulled, never pushed",
    "slice_elements": "largest slice of them",
}


def table(head: str, rows: Iterable[Iterable[str]]) -> str:
    """Markdown. head: the names of the columns, with | between them."""
    lines = [f"| {head} |", f"|{' --- |' * (head.count('|') + 1)}"]
    return "\n".join(lines + [f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in row)} |" for row in rows])


def first_sentence(thing: object) -> str:
    """Of its docstring."""
    text = " ".join((inspect.getdoc(thing) or "").split("\n\n")[0].split())
    return re.split(r"(?<!et al)\.(?= [A-Z`])|[.:]$", text)[0]


# ---- calls ----------------------------------------------------------------------------------------------------------


def call(kind: type, name: str) -> str:
    """How a member is written: `pull(names=None, *, out=None)`, or its name alone."""
    member = inspect.getattr_static(kind, name)
    if not inspect.isfunction(member):
        return f"`{name}`"
    given = list(inspect.signature(member).parameters.values())[1:]
    plain = [one.replace(annotation=inspect.Parameter.empty) for one in given]
    return f"`{name}{inspect.Signature(plain)}`"


def public(kind: type) -> list[str]:
    """Names of its members, in the order of their declaration."""
    names = [name for each in reversed(kind.__mro__) for name in vars(each) if not name.startswith("_")]
    return list(dict.fromkeys(names))


def members(kind: type, names: Iterable[str] = ()) -> str:
    """A table of these, or of all."""
    chosen = {name: inspect.getattr_static(kind, name) for name in names or public(kind)}
    rows = ((call(kind, name), first_sentence(one)) for name, one in chosen.items())
    return table("Member | What it does", rows)


def client(theme: str) -> str:
    """One theme of ps.Client."""
    known = {name for names in CLIENT.values() for name in names.split()}
    assert known == set(public(ps.Client)), f"CLIENT in {__file__}: wrong are {known ^ set(public(ps.Client))}"
    return members(ps.Client, CLIENT[theme].split())


def awaited() -> str:
    """What of ps.Client is a coroutine of ps.AsyncClient, what a plain property, and what only `sync` has."""
    kinds: dict[str, list[str]] = {"Awaited": [], "Plain": [], "Only of `client.sync`": []}
    for name in public(ps.Client):
        member = inspect.getattr_static(ps.AsyncClient, name, None)
        waits = inspect.iscoroutinefunction(member) or name == "should_stop"
        kinds["Only of `client.sync`" if member is None else "Awaited" if waits else "Plain"].append(f"`{name}`")
    return table("How | Members", ((how, " ".join(names)) for how, names in kinds.items()))


# ---- options --------------------------------------------------------------------------------------------------------


def takes(annotation: Any) -> str:
    """The values of an option in words, by its JSON Schema."""
    schema = pydantic.TypeAdapter(annotation).json_schema()
    return " or ".join(_values(part) for part in schema.get("anyOf", [schema]) if part.get("type") != "null")


def _values(schema: Mapping[str, Any]) -> str:
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    kind = {"integer": "integer", "number": "number", "string": "text", "boolean": "`true`, `false`"}[schema["type"]]
    if "minimum" in schema and "maximum" in schema:
        return f"{kind} {schema['minimum']:,} to {schema['maximum']:,}"
    signs = {"minimum": ">=", "exclusiveMinimum": ">", "maximum": "<=", "exclusiveMaximum": "<"}
    limits = ", ".join(f"{sign} {schema[key]:,}" for key, sign in signs.items() if schema.get(key, HUGE) < HUGE)
    steps = f", a multiple of {schema['multipleOf']}" if "multipleOf" in schema else ""
    return f"{kind} {limits}{steps}".strip()


def shown(default: Any) -> str:
    """A default as it is spelled."""
    return "none" if default is None else f"`{str(default).lower()}`"


def comments(kind: type) -> dict[str, str]:
    """The comment behind each field that this class itself declares."""
    source = textwrap.dedent(inspect.getsource(kind))
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    texts = {token.start[0]: token.string.lstrip("# ") for token in tokens if token.type == tokenize.COMMENT}
    (made,) = ast.parse(source).body
    assert isinstance(made, ast.ClassDef)
    fields = (node for node in made.body if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name))
    return {ast.unparse(node.target): texts.get(node.end_lineno or 0, "") for node in fields}


def options(kind: type, base: type) -> Iterator[tuple[str, str, str, str]]:
    """Name, values, default and meaning of what a plug-in takes beside what all of its family do."""
    meaning = {name: text for each in reversed(kind.__mro__) if dataclasses.is_dataclass(each)
               for name, text in comments(each).items()}  # fmt: skip
    hints = typing.get_type_hints(kind, include_extras=True)
    shares = dataclasses.is_dataclass(base) and base is not kind
    common = {field.name: field.default for field in dataclasses.fields(base)} if shares else {}
    for field in dataclasses.fields(kind):
        if field.init and field.name != "inner" and common.get(field.name, "none") != field.default:
            assert meaning[field.name], f"{kind.__name__}.{field.name}: expected a comment that says what it is"
            is_needed = field.default is dataclasses.MISSING
            default = "needed" if is_needed else shown(field.default)
            yield f"`{field.name}`", takes(hints[field.name]), default, meaning[field.name]


def names(head: str, family: Mapping[str, type]) -> str:
    """What each plug-in of a family does."""
    return table(head, ((f"`{name}`", first_sentence(kind)) for name, kind in family.items()))


def plugins(family: Mapping[str, type], base: type) -> str:
    """The options of each plug-in of a family; those that all share come first."""
    rows = [("each", *row) for row in options(base, base)] if dataclasses.is_dataclass(base) else []
    for name, kind in family.items():
        takes_any = any(field.init for field in dataclasses.fields(kind))
        own = list(options(kind, base)) or [("", "", "", f"no options{' of its own' if takes_any else ''}")]
        rows += [(f"`{name}`" if not at else "", *row) for at, row in enumerate(own)]
    return table("Name | Option | Takes | Default | Meaning", rows)


def sentence(help: str) -> str:
    """The help of a flag, which may end in [default: ...]."""
    return re.sub(r" \[default: (.*)\]", r" Default: \1.", help)


def run_options() -> str:
    """Those of RunConfig."""
    rows = []
    for name in SPELLED:
        field = RunConfig.model_fields[name]
        flag, variable = f"`--{name.replace('_', '-')}`", f"`PS_{name.upper()}`"
        values = SECTIONS.get(name) or takes(field.rebuild_annotation())
        default = DEFAULTS.get(name) or shown(field.default)
        rows.append((flag, variable, values, default, sentence(run.CONFIG_HELP[name])))
    return table("Flag | Variable | Takes | Default | Meaning", rows)


def launch_flags() -> str:
    """The other flags of `psctl run`."""
    command = typer.main.get_command(app).get_command(None, "run")  # type: ignore[attr-defined]
    rows = []
    for option in command.params:
        if option.name not in (*SPELLED, "script", "args"):
            value = "" if option.is_flag else f" {option.metavar}"
            rows.append((f"`{option.opts[0]}{value}`", sentence(option.help)))
    return table("Flag | Meaning", rows)


def rules() -> str:
    """Fields of a [[parameters]] table."""
    assert RULES.keys() == ParameterRule.model_fields.keys(), f"RULES in {__file__}"
    fields = ParameterRule.model_fields
    return table(
        "Key | Takes | Meaning",
        ((f"`{name}`", takes(fields[name].rebuild_annotation()), text) for name, text in RULES.items()),
    )


def metrics(kind: str) -> str:
    """Measures of one kind."""
    chosen = [(name, metric) for name, metric in METRICS.items() if metric.kind == kind]
    rows = ((f"`{name}`", one.unit, " ".join(f"`{label}`" for label in one.labels), one.help) for name, one in chosen)
    return table("Name | Unit | Labels | Is", rows)


def types(base: Any) -> str:
    """The public types of `ps` that are this one or, of a union, one of these."""
    kinds = [getattr(ps, name) for name in ps.__all__]
    found = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, base)]
    return table("Type | Is", ((f"`ps.{kind.__name__}`", first_sentence(kind)) for kind in found))


def returned(function: Callable[..., Any]) -> Any:
    """The type that it gives."""
    return typing.get_type_hints(function)["return"]


def conflicts() -> str:
    """Render the table of features that cannot be combined."""
    rows = ((row.first.label, row.second.label, row.reason, row.remedy) for row in CONFLICTS)
    text = table("Feature | Cannot be combined with | Reason | Remedy", rows)
    return re.sub(r"--[a-z][a-z-]*|\w+\(\w+=\S+\)|[\w.]*\w[._]\w+", r"`\g<0>`", text)  # flags and identifiers


PARTS: dict[str, Callable[[], str]] = {
    **{f"client_{theme}": partial(client, theme) for theme in CLIENT},
    "async_client": awaited,
    "errors": lambda: types(ps.Error),
    "verdicts": lambda: types(ps.Applied | ps.Gathered | ps.Refused | ps.Accumulated),
    "push_future": lambda: members(returned(ps.Client.push)),
    "pull_future": lambda: members(returned(ps.Client.pull_later)),
    "reader": lambda: members(typing.get_args(returned(ps.connect))[1]),
    "snapshot": lambda: table("Member | Is", ((f"`{name}`", text) for name, text in comments(ps.Snapshot).items())),
    "local_cluster": lambda: members(ps.LocalCluster),
    "run_options": run_options,
    "launch_flags": launch_flags,
    "conflicts": conflicts,
    "rules": rules,
    "consistency": lambda: plugins(CONSISTENCY, Consistency),
    "optimizers": lambda: names("Optimizer | A commit", OPTIMIZERS),
    "optimizer_options": lambda: plugins(OPTIMIZERS, Optimizer),
    "wrappers": lambda: names("Wrapper | A commit", WRAPPERS),
    "wrapper_options": lambda: plugins(WRAPPERS, Wrapper),
    "schedules": lambda: names("Schedule | The rate is multiplied by", SCHEDULES),
    "schedule_options": lambda: plugins(SCHEDULES, Schedule),
    "codecs": lambda: plugins(COMPRESSORS, Codec),
    "stragglers": lambda: names("Name | Who is slow", STRAGGLERS),
    "straggler_options": lambda: plugins(STRAGGLERS, Stragglers),
    **{f"{kind}s": partial(metrics, kind) for kind in ("counter", "gauge", "histogram", "span")},
}


def made(text: str) -> str:
    """A page with its parts as the code has them now."""
    return MARKED.sub(lambda found: f"{found[1]}\n{PARTS[found[2]]()}\n\n{found[3]}", text)


def main() -> None:
    """Says which pages it has changed."""
    for page in sorted(PAGES.glob("*.md")):
        text = page.read_text()
        if made(text) != text:
            page.write_text(made(text))
            print(page)


if __name__ == "__main__":
    main()
