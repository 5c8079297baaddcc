"""Lists the public items of a Cargo workspace's libraries, from rustdoc's JSON output.

cargo-semver-checks and cargo-public-api do not follow a re-export into another crate, and cargo-semver-checks does not compare
types. Both are needed here, because code moves between our crates while its released paths stay.
"""

import dataclasses
import json
import os
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

Json = Any

# The suffix separates Rust's namespaces, because a module and a function may have the same name.
NAME_SUFFIXES = {"function": "()", "macro": "!"}
TYPE_KINDS = {"struct", "enum", "union", "trait"}
STANDARD_CRATES = {"std", "core", "alloc"}
# The other automatic traits are unstable, or follow from private fields and are of no use to callers.
RECORDED_AUTO_TRAITS = {"Send", "Sync", "Unpin"}


@dataclasses.dataclass(frozen=True)
class Item:
    """An item of rustdoc's index, with the crate in which its ids are valid."""

    crate: Json = dataclasses.field(compare=False, repr=False)
    crate_name: str
    id: int

    @property
    def name(self) -> str:
        return str(self.crate["index"][str(self.id)]["name"])

    @property
    def kind(self) -> str:
        return str(next(iter(self.crate["index"][str(self.id)]["inner"])))

    @property
    def details(self) -> Json:
        return self.crate["index"][str(self.id)]["inner"][self.kind]

    @property
    def is_exhaustive(self) -> bool:
        """Whether other crates can list all fields or variants of this struct, enum or variant, so that one more would break them."""
        if "non_exhaustive" in self.crate["index"][str(self.id)]["attrs"]:
            return False
        if self.kind == "enum":
            return not self.details["has_stripped_variants"]
        if self.kind not in ("struct", "variant"):
            return False
        shape = self.details["kind"]
        if isinstance(shape, str):
            return True
        return None not in shape["tuple"] if "tuple" in shape else not next(iter(shape.values()))["has_stripped_fields"]

    @property
    def is_required(self) -> bool:
        """Whether every implementation of a trait must define this member of the trait."""
        default = {"function": "has_body", "assoc_type": "type", "assoc_const": "value"}[self.kind]
        return not self.details[default]

    def others(self, ids: Iterable[int | None]) -> list["Item"]:
        """Returns the items of the same crate with these ids, except private ones."""
        return [Item(self.crate, self.crate_name, id) for id in ids if id is not None and str(id) in self.crate["index"]]


def read_crates(workspace: Path) -> dict[str, Json]:
    """Runs rustdoc on every library of the workspace, and returns its output by crate name."""
    # `cargo doc` would check all dependencies again, which takes minutes. For doctests, cargo gives rustdoc the libraries that
    # `cargo test` has already built, so a wrapper turns each doctest run into a request for JSON.
    with tempfile.TemporaryDirectory(prefix="gogate-rustdoc-") as output:
        environment = os.environ | {"RUSTDOC": str(Path(__file__).with_name("rustdoc-json")), "RUSTDOC_JSON_DIR": output}
        subprocess.run(["cargo", "test", "--quiet", "--workspace", "--doc", "--locked"], cwd=workspace, env=environment, check=True)
        return {file.stem: json.loads(file.read_text()) for file in sorted(Path(output).glob("*.json"))}


class PublicItems:
    """The public paths of a workspace, and the signatures of the items that they lead to."""

    def __init__(self, crates: dict[str, Json], internal_crates: set[str]) -> None:
        """An item of one of the `internal_crates` is public only through a re-export in another crate."""
        self.definitions = {
            (tuple(summary["path"]), summary["kind"]): Item(crate, name, int(id))
            for name, crate in crates.items()
            for id, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and id in crate["index"]
        }
        # A re-export of another project's item is represented by that item's name.
        self.by_path: dict[str, Item | str] = {}
        # The sources of the glob re-exports in public modules.
        self.globs: set[str] = set()
        self.roots = {name: Item(crate, name, crate["root"]) for name, crate in crates.items() if name not in internal_crates}
        for name, root in self.roots.items():
            self.add_module(name, root, ())
        self.preferred_paths: dict[Item, str] = {}
        for path, item in sorted(self.by_path.items(), key=lambda entry: path_preference(*entry)):
            if isinstance(item, Item):
                self.preferred_paths.setdefault(item, path)

    def add_module(self, path: str, module: Item, ancestors: tuple[Item, ...]) -> None:
        for name, item in self.exports(module).items():
            self.by_path[f"{path}::{name}"] = item
            if isinstance(item, Item) and item.kind == "module" and item not in ancestors:
                self.add_module(f"{path}::{name}", item, (*ancestors, module))

    def exports(self, module: Item) -> dict[str, Item | str]:
        named: dict[str, Item | str] = {}
        globbed: dict[str, Item | str] = {}
        for item in module.others(module.details["items"]):
            if item.kind != "use":
                named[item.name + NAME_SUFFIXES.get(item.kind, "")] = self.without_alias(item)
                continue
            target = self.find(item, item.details["id"])
            if target is None:
                named[item.details["name"]] = external_name(item, item.details["id"])
            elif item.details["is_glob"]:
                self.globs.add(f"{module.crate_name}: pub use {item.details['source']}::*")
                globbed |= self.exports(target)
            else:
                named[item.details["name"] + NAME_SUFFIXES.get(target.kind, "")] = self.without_alias(target)
        return globbed | named

    def find(self, context: Item, id: int) -> Item | None:
        """Returns the item that `context` refers to by `id`, or None if it is not a public item of the workspace."""
        summary = context.crate["paths"].get(str(id))
        if summary is None or summary["crate_id"] == 0:
            return next(iter(context.others([id])), None)
        return self.definitions.get((tuple(summary["path"]), summary["kind"]))

    def without_alias(self, item: Item) -> Item:
        """Returns the type that a plain alias names, so that renaming a type is compatible if an alias remains."""
        named = item.kind == "type_alias" and item.details["type"].get("resolved_path")
        has_arguments = named and named["args"] and any("lifetime" not in own for own in named["args"]["angle_bracketed"]["args"])
        target = self.find(item, named["id"]) if named and not has_arguments else None
        return self.without_alias(target) if target else item

    def signatures(self, path: str) -> Iterator[tuple[str, str]]:
        """Yields the item at `path` and its fields, variants and methods, each as a name and a signature."""
        item = self.by_path[path]
        if isinstance(item, str):
            yield path, f"use {item}"
            return
        yield path, self.signature(item)
        if item.is_exhaustive:
            yield f"{path} is", "exhaustive"
        if item.kind == "struct":
            yield from self.fields(path, item)
        for variant in item.others(item.details["variants"]) if item.kind == "enum" else []:
            shape = variant.details["kind"]
            yield f"{path}::{variant.name}", f"{'unit' if shape == 'plain' else next(iter(shape))} variant"
            if shape != "plain" and variant.is_exhaustive:
                yield f"{path}::{variant.name} is", "exhaustive"
            yield from self.fields(f"{path}::{variant.name}", variant)
        if item.kind in TYPE_KINDS:
            yield from self.members(path, item)

    def fields(self, path: str, item: Item) -> Iterator[tuple[str, str]]:
        shape = item.details["kind"]
        if isinstance(shape, dict):
            ids = shape["tuple"] if "tuple" in shape else next(iter(shape.values()))["fields"]
            for field in item.others(ids):
                yield f"{path}.{field.name}", self.type(field, field.details)

    def members(self, path: str, item: Item) -> Iterator[tuple[str, str]]:
        members = item.others(item.details["items"]) if item.kind == "trait" else []
        if item.kind == "trait":
            required = sorted(member.name + NAME_SUFFIXES.get(member.kind, "") for member in members if member.is_required)
            yield f"{path} requires", "; ".join(required) or "nothing"
        traits = set()
        for block in item.others(item.details.get("impls", [])):
            implemented = block.details["trait"]
            if implemented is None:
                members += block.others(block.details["items"])
            elif not block.details["blanket_impl"] and not block.details["is_negative"]:
                name = self.path(block, implemented)
                # A block such as `impl From<A> for B` is also listed under `A`.
                owner = block.details["for"].get("resolved_path")
                is_own = owner is not None and self.find(block, owner["id"]) == item
                is_recorded = name in RECORDED_AUTO_TRAITS if block.details["is_synthetic"] else name != "StructuralPartialEq"
                if is_own and is_recorded:
                    traits.add(name)
        for member in members:
            yield f"{path}::{member.name}{NAME_SUFFIXES.get(member.kind, '')}", self.signature(member, path)
        if traits:
            yield f"{path} implements", "; ".join(sorted(traits))

    def signature(self, item: Item, owner: str | None = None) -> str:
        details = item.details
        if item.kind == "function":
            qualifiers = "".join(f"{word} " for word in ("const", "async", "unsafe") if details["header"][f"is_{word}"])
            text = f"{qualifiers}fn{self.generics(item)}{self.parameters(item, details['sig'])}"
            # `Self` and the type's name are two spellings of one signature.
            own_path = self.preferred_paths[own] if owner and isinstance(own := self.by_path[owner], Item) else None
            return text.replace(f"`{own_path}`", "Self")
        if item.kind in ("constant", "assoc_const", "static", "type_alias"):
            return f"{item.kind.removeprefix('assoc_')} {self.type(item, details['type'])}"
        return item.kind + (self.generics(item) if item.kind in TYPE_KINDS else "")

    def generics(self, item: Item) -> str:
        """Formats the type parameters with their bounds, wherever the bounds are written."""
        generics = item.details["generics"]
        bounds = {
            own["name"]: list(kind["bounds"])
            for own in generics["params"]
            if (kind := own["kind"].get("type")) and not kind["is_synthetic"]
        }
        for predicate in filter(None, (own.get("bound_predicate") for own in generics["where_predicates"])):
            bounds.setdefault(self.type(item, predicate["type"]), []).extend(predicate["bounds"])
        listed = [f"{name}: {self.bounds(item, own)}" if own else name for name, own in bounds.items()]
        return f"<{', '.join(listed)}>" if listed else ""

    def parameters(self, context: Item, signature: Json) -> str:
        inputs = [("self: " if name == "self" else "") + self.type(context, type) for name, type in signature["inputs"]]
        return f"({', '.join(inputs)}){self.output(context, signature['output'])}"

    def output(self, context: Item, type: Json) -> str:
        return f" -> {self.type(context, type)}" if type else ""

    def bounds(self, context: Item, bounds: Json) -> str:
        names = [
            ("?" if own["trait_bound"]["modifier"] == "maybe" else "") + self.path(context, own["trait_bound"]["trait"])
            for own in bounds
            if "trait_bound" in own
        ]
        return " + ".join(sorted(names) + ["'static" for own in bounds if own.get("outlives") == "'static"])

    def type(self, context: Item, type: Json) -> str:
        """Formats a type. Lifetimes other than 'static are omitted, because their names do not matter to callers."""
        ((kind, inner),) = type.items()
        match kind:
            case "generic" | "primitive":
                return str(inner)
            case "resolved_path":
                return self.path(context, inner)
            case "borrowed_ref":
                lifetime = "'static " if inner["lifetime"] == "'static" else ""
                return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{self.type(context, inner['type'])}"
            case "tuple":
                return f"({', '.join(self.type(context, own) for own in inner)})"
            case "slice":
                return f"[{self.type(context, inner)}]"
            case "array":
                return f"[{self.type(context, inner['type'])}, {inner['len']}]"
            case "impl_trait":
                return f"impl {self.bounds(context, inner)}"
            case "dyn_trait":
                return f"dyn {' + '.join(sorted(self.path(context, own['trait']) for own in inner['traits']))}"
            case "function_pointer":
                return f"fn{self.parameters(context, inner['sig'])}"
            case "qualified_path":
                return f"{self.type(context, inner['self_type'])}::{inner['name']}"
        raise ValueError(f"`{context.name}` uses a kind of type that cannot be formatted: {kind}")

    def path(self, context: Item, path: Json) -> str:
        """Formats a named type or trait. A public type of the workspace is put in backticks."""
        arguments = self.arguments(context, path["args"])
        item = self.find(context, path["id"])
        if item is None:
            # rustdoc records no location for a type with #[doc(hidden)].
            if str(path["id"]) not in context.crate["paths"]:
                return str(path["path"]) + arguments
            return external_name(context, path["id"]) + arguments
        if item.kind == "type_alias" and not self.generics(item):
            return self.type(item, item.details["type"])
        return (f"`{self.preferred_paths[item]}`" if item in self.preferred_paths else item.name) + arguments

    def arguments(self, context: Item, arguments: Json) -> str:
        if not arguments:
            return ""
        if call := arguments.get("parenthesized"):
            return f"({', '.join(self.type(context, own) for own in call['inputs'])}){self.output(context, call['output'])}"
        listed = [
            self.type(context, own["type"]) if "type" in own else own["const"]["expr"]
            for own in arguments["angle_bracketed"]["args"]
            if "lifetime" not in own
        ]
        for constraint in arguments["angle_bracketed"]["constraints"]:
            equal = constraint["binding"].get("equality")
            value = self.type(context, equal["type"]) if equal else f"impl {self.bounds(context, constraint['binding']['constraint'])}"
            listed.append(f"{constraint['name']} = {value}")
        return f"<{', '.join(listed)}>" if listed else ""


def path_preference(path: str, item: Item | str) -> tuple[bool, bool, int, str]:
    """Orders the paths of an item: first those in its own crate and with its own name, then the shortest."""
    steps = path.rstrip("()!").split("::")
    if isinstance(item, str):
        return True, True, len(steps), path
    return steps[-1] != item.name, steps[0] != item.crate_name, len(steps), path


def external_name(context: Item, id: int) -> str:
    """Names an item of another project without its inner modules, which change between that project's versions."""
    crate, *steps = context.crate["paths"][str(id)]["path"]
    if crate not in STANDARD_CRATES:
        return "::".join([crate, *steps[-1:]])
    is_ambiguous = steps[-1] in ("Error", "Result", "Iter", "Write") and steps[0] != steps[-1].lower()
    return f"{steps[0]}::{steps[-1]}" if is_ambiguous else str(steps[-1])
