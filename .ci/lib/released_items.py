"""Compares the public Rust items of the workspace with the list that a release has recorded."""

import dataclasses
import re
from collections.abc import Iterator

from rust_items import Item, PublicItems

# Programs for the client may build and destructure all of its types.
CLIENT_CRATE = "gogate_client"
# prost generates these types. Each has a `Default`, and other crates could not build them if they were `#[non_exhaustive]`.
GENERATED_CRATE = "gogate_proto"
# A recorded name with one of these endings is a property of an item, and not an item.
PROPERTIES = (" implements", " is", " requires")


@dataclasses.dataclass(frozen=True)
class Addition:
    """A public name that a release does not have."""

    name: str
    # The exhaustive type of the release that gains this field or variant.
    extended_type: str | None = None
    # The reason why the addition is not allowed.
    problem: str | None = None


def record(items: PublicItems) -> Iterator[str]:
    """Yields the lines of a release's list. An item with several paths is described under one, and the others refer to that one."""
    for path, item in sorted(items.by_path.items()):
        if isinstance(item, Item) and item.kind != "module" and items.preferred_paths[item] != path:
            yield f"{path} = same as `{items.preferred_paths[item]}`\n"
        else:
            yield from (f"{name} = {signature}\n" for name, signature in sorted(items.signatures(path)))


def parent_of(name: str) -> str:
    """Returns the module, type or variant that contains the item, field or method `name`."""
    return re.sub(r"(::|\.)[^:.]+$", "", name)


class Comparison:
    """The differences between a release's list and the current items."""

    def __init__(self, items: PublicItems, recorded: str) -> None:
        self.items = items
        self.released = dict(line.split(" = ", 1) for line in recorded.splitlines())
        self.current = {name: signature for path in items.by_path for name, signature in items.signatures(path)}

    def breaks(self) -> Iterator[tuple[str, str]]:
        """Yields the name of each item that a program for the release can no longer use, with the reason."""
        yield from self.changed_items()
        yield from self.new_requirements()

    def changed_items(self) -> Iterator[tuple[str, str]]:
        missing: set[str] = set()
        for name, signature in self.released.items():
            before, now = self.with_current_paths(signature), self.current.get(name)
            if now is None:
                missing.add(name)
                # A removed module or type is reported once, without its contents.
                if not any(name[: separator.start()] in missing for separator in re.finditer(r"::|\.| ", name)):
                    yield name, "no longer exhaustive, so programs cannot build or match it" if name.endswith(" is") else "was removed"
            elif other := re.fullmatch("same as `(.*)`", signature):
                if self.items.by_path.get(other[1], self.items.by_path[name]) != self.items.by_path[name]:
                    yield name, f"is no longer the same item as {other[1]}"
            elif name.endswith(" implements"):
                for trait in sorted(set(before.split("; ")) - set(now.split("; "))):
                    yield f"{name} {trait.replace('`', '')}", "no longer holds"
            elif now not in (before, f"const {before}") and not name.endswith(" requires"):
                yield name, f"was {before}, and is {now}"

    def new_requirements(self) -> Iterator[tuple[str, str]]:
        """Yields the members that an implementation of a released trait must define now, but not in the release."""
        for trait, signature in self.released.items():
            required = self.current.get(f"{trait} requires", "nothing")
            if not signature.startswith("trait") or required == "nothing":
                continue
            # The lists of 0.3.0 and 0.4.0 do not record which members were required.
            before = self.released.get(f"{trait} requires")
            for member in required.split("; "):
                if not (member in before.split("; ") if before else f"{trait}::{member}" in self.released):
                    yield f"{trait}::{member}", "is required now; give it a default, or put it into a new trait"

    def additions(self) -> Iterator[Addition]:
        """Yields the new names. The contents of a new type or variant are left out."""
        for name in sorted(self.current.keys() - self.released.keys()):
            if name.endswith(PROPERTIES):
                continue
            if name in self.items.by_path:
                yield from self.new_path(name)
            elif not self.released.get(parent_of(name), "same as").startswith("same as"):
                yield self.new_member(name)

    def new_path(self, path: str) -> Iterator[Addition]:
        item = self.items.by_path[path]
        if not isinstance(item, Item):
            yield Addition(path)
        elif self.items.preferred_paths[item] == path:
            is_closed = item.is_exhaustive and item.crate_name != GENERATED_CRATE and not self.is_released(item)
            yield Addition(path, problem="is a new type, so it must be #[non_exhaustive]" if is_closed else None)
        # A new item is listed only once, although its module or crate may have a second path.
        elif self.module_of(path) != self.module_of(self.items.preferred_paths[item]):
            yield Addition(path)

    def module_of(self, path: str) -> Item | str:
        parent = parent_of(path)
        return self.items.by_path.get(parent) or self.items.roots[parent]

    def is_released(self, item: Item) -> bool:
        return any(path in self.released for path, other in self.items.by_path.items() if other == item)

    def new_member(self, name: str) -> Addition:
        parent, is_field = parent_of(name), "." in name
        if f"{parent} is" not in self.current or not (is_field or self.current[name].endswith(" variant")):
            return Addition(name)
        owner = parent if parent in self.items.by_path else parent_of(parent)
        item = self.items.by_path[owner]
        problem = None
        if isinstance(item, Item) and item.crate_name == CLIENT_CRATE:
            problem = "breaks programs for the client; add a new type or an accessor instead"
        elif owner != parent:
            problem = "breaks programs that build this variant; add a new variant instead"
        elif is_field and not self.can_be_built_without_fields(owner):
            problem = "breaks programs that build this type; add a new type or an accessor, or give the type a Default or a constructor"
        return Addition(name, owner, problem)

    def can_be_built_without_fields(self, path: str) -> bool:
        if "Default" in self.current.get(f"{path} implements", "").split("; "):
            return True
        functions = (signature for name, signature in self.current.items() if name.endswith("()") and parent_of(name) == path)
        return any("self: " not in signature and re.search(r"\) -> (\w+<)?Self\b", signature) for signature in functions)

    def with_current_paths(self, signature: str) -> str:
        """Spells the workspace's types in a recorded signature as the current signatures do."""

        def current_path(found: re.Match[str]) -> str:
            item = self.items.by_path.get(found[1])
            return f"`{self.items.preferred_paths[item]}`" if isinstance(item, Item) else found[0]

        return re.sub("`([^`]+)`", current_path, signature)
