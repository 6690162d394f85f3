#!/usr/bin/env python3
"""Writes RELEASE/names.rs, a program that names every public item, method, field and variant of a release:
tests/released/names.py RELEASE...

It calls each function, and reads each field, with the release's types where a program can name them. They come from
rustdoc's JSON. A file leaves out the lines that the file of an earlier release has, so name the oldest release first.

After 0.1.4, a release promises only what the documentation of the crate `highwater` shows.
"""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
FACADE = "highwater"
# The last release that promises its hidden items, and its other crates under their own names.
LAST_WITH_HIDDEN = "dd2c0d76"
# Modules of `std` and tokio two levels down. Their other items are re-exported one level down.
NESTED = {"fd", "mpsc", "atomic", "oneshot", "watch"}
LIBRARIES = {"std": "std", "core": "std", "alloc": "std", "tokio": "tokio"}
# These re-export their items at the root, but for `serde::de` and `rkyv::util`.
OTHERS = {"bytes": "bytes", "imbl": "imbl", "redb": "redb", "rkyv": "rkyv", "serde": "serde", "serde_core": "serde"}
UNIT = {"tuple": []}


class Unnamed(Exception):
    """A program cannot name this type."""


def only(tagged):
    return next(iter(tagged.items())) if isinstance(tagged, dict) else (tagged, None)


def is_hidden(item):
    return {"other": "#[doc(hidden)]"} in item["attrs"]


class Release:
    """The crates of a release, and the paths that lead to their items. An item's key is its crate and its id there."""

    def __init__(self, documents, promises_hidden, earlier_paths):
        self.promises_hidden = promises_hidden
        crates = [Crate(json.loads(file.read_text()), self) for file in sorted(documents.glob("*.json"))]
        self.definitions = {crate.definition(id): (crate, id) for crate in crates for id in crate.index if id in crate.paths}
        self.paths, self.promised, self.names = [], set(), {}
        ranks = {path: rank for rank, path in enumerate(earlier_paths)}
        found = [each for crate in crates for each in self.walk(crate, ranks)]
        # An item keeps the name that it was released under, so that its lines stay the same.
        for path, key, is_promised in sorted(found, key=lambda each: ranks.get(each[0], len(ranks))):
            if is_promised:
                self.paths.append(path)
                self.promised.add(key)
            if key and (is_promised or path in ranks):
                self.names.setdefault(key, path)

    def promises(self, item):
        return self.promises_hidden or not is_hidden(item)

    def resolve(self, crate, id):
        """The key of what has this id in `crate`, or None if it belongs to a library."""
        if crate.index.get(str(id), {}).get("crate_id") == 0:
            return crate, str(id)
        return self.definitions.get(crate.definition(id))

    def walk(self, root, earlier_paths):
        """Each path from a crate's root, with its key and whether it is promised. Only the facade leads into other crates."""
        is_facade = root.name == FACADE
        queue, entered = [(root.name, (root, root.root), is_facade or self.promises_hidden)], set()
        for path, module, is_module_promised in queue:
            # Re-exports may form a circle, so a module is entered by only one new path.
            if (module, is_module_promised) in entered and path not in earlier_paths:
                continue
            entered.add((module, is_module_promised))
            for name, key, is_member_promised in self.members(*module):
                member = (f"{path}::{name}", key, is_module_promised and is_member_promised)
                yield member
                if key and "module" in key[0].index[key[1]]["inner"] and (is_facade or key[0] is root):
                    queue.append(member)

    def members(self, crate, id):
        for item in crate.look_up(crate.index[id]["inner"]["module"]["items"]):
            use = item["inner"].get("use")
            key = self.resolve(crate, (use or item)["id"])
            if use and use["is_glob"] and not key:
                continue  # A library's items are the library's promise.
            if use and use["is_glob"]:
                yield from ((name, each, is_promised and self.promises(item)) for name, each, is_promised in self.members(*key))
            elif use:
                yield use["name"], key, self.promises(item) and (not key or self.promises(key[0].index[key[1]]))
            elif item["name"] and not item["inner"].get("module", {}).get("is_stripped"):
                yield item["name"], key, self.promises(item)

    def uses(self):
        for (crate, id), path in self.names.items():
            if (crate, id) in self.promised:
                yield from crate.uses(path, crate.index[id])


class Crate:
    def __init__(self, document, release):
        self.index, self.paths, self.root = document["index"], document["paths"], str(document["root"])
        self.name, self.release = self.index[self.root]["name"], release
        # The type that `Self` stands for.
        self.own = None

    def definition(self, id):
        """The kind of an item, and the path where it is defined. They are the same in the JSON of each crate."""
        summary = self.paths.get(str(id))
        return (summary["kind"], *summary["path"]) if summary else ()

    def look_up(self, ids):
        return [self.index[str(id)] for id in ids if str(id) in self.index]

    def promised(self, ids):
        return list(filter(self.release.promises, self.look_up(ids)))

    def path(self, path):
        parts, key = self.definition(path["id"])[1:], self.release.resolve(self, path["id"])
        if key in self.release.names:
            name = self.release.names[key]
        elif parts and parts[0] in LIBRARIES:
            name = "::".join([LIBRARIES[parts[0]], parts[1], *(NESTED & set(parts[2:3])), parts[-1]])
        elif parts and parts[0] in OTHERS:
            name = "::".join([OTHERS[parts[0]], *({"de", "util"} & set(parts)), parts[-1]])
        else:
            raise Unnamed(path["path"])
        kind, args = only(path["args"])
        if kind == "parenthesized":
            output = f" -> {self.type(args['output'])}" if args["output"] else ""
            return f"{name}({', '.join(map(self.type, args['inputs']))}){output}"
        if kind != "angle_bracketed":
            return name
        texts = [{"type": self.type, "lifetime": str}.get(of, lambda const: const["expr"])(arg) for of, arg in map(only, args["args"])]
        texts += [f"{it['name']} = {self.type(it['binding']['equality']['type'])}" for it in args["constraints"]]
        return f"{name}<{', '.join(texts)}>" if texts else name

    def bounds(self, bounds):
        def text(kind, bound):
            if kind == "trait_bound":
                return binder(bound) + ("?" if bound["modifier"] == "maybe" else "") + self.path(bound["trait"])
            return bound

        return " + ".join(text(kind, bound) for kind, bound in map(only, bounds) if kind != "use")

    def type(self, of):
        kind, it = only(of)
        match kind:
            case "generic":
                return self.own if it == "Self" else it
            case "primitive" if it != "never":
                return it
            case "resolved_path":
                return self.path(it)
            case "borrowed_ref":
                target = self.type(it["type"])
                target = f"({target})" if " + " in target and target.startswith(("dyn", "impl")) else target
                return f"&{it['lifetime'] + ' ' if it['lifetime'] else ''}{'mut ' * it['is_mutable']}{target}"
            case "tuple":
                return f"({', '.join(map(self.type, it))}{',' * (len(it) == 1)})"
            case "slice":
                return f"[{self.type(it)}]"
            case "array" if it["len"].isdigit():
                return f"[{self.type(it['type'])}; {it['len']}]"
            case "impl_trait":
                return f"impl {self.bounds(it)}"
            case "dyn_trait":
                traits = [binder(one) + self.path(one["trait"]) for one in it["traits"]]
                return "dyn " + " + ".join(traits + [it["lifetime"]] * bool(it["lifetime"]))
            case "function_pointer" if not it["header"]["is_unsafe"]:
                inputs = ", ".join(self.type(of) for _, of in it["sig"]["inputs"])
                return f"{binder(it)}fn({inputs}) -> {self.type(it['sig']['output'] or UNIT)}"
            case "qualified_path":
                return f"{self.type(it['self_type'])}::{it['name']}"
        raise Unnamed(kind)

    def type_or_blank(self, of):
        try:
            return self.type(of)
        except Unnamed:
            return "_"

    def generics(self, *all):
        """The parameters to declare, those to pass on, and the `where` clause."""
        lifetimes, declared, passed, clauses = [], [], [], []
        for generics in all:
            passed = []
            for param in generics["params"]:
                kind, it = only(param["kind"])
                if kind == "lifetime":
                    lifetimes.append(param["name"])
                elif not it.get("is_synthetic"):
                    passed.append(param["name"])
                    declared.append(f"const {param['name']}: {self.type(it['type'])}" if kind == "const" else param["name"])
                    if it.get("bounds"):
                        clauses.append(f"{param['name']}: {self.bounds(it['bounds'])}")
            for kind, it in map(only, generics["where_predicates"]):
                if kind == "bound_predicate":
                    clauses.append(f"{binder(it)}{self.type(it['type'])}: {self.bounds(it['bounds'])}")
        return lifetimes + declared, passed, clauses

    def call(self, name, function, *outer, more=()):
        declared, passed, clauses = self.generics(*outer, function["generics"])
        params, args = [], []
        for number, (_, of) in enumerate(function["sig"]["inputs"]):
            try:
                params.append(f"a{number}: {self.type(of)}")
                args.append(f"a{number}")
            except Unnamed:
                args.append("any()")
        output = self.type_or_blank(function["sig"]["output"] or UNIT)
        output = "_" if "impl " in output or function["header"]["is_async"] else output
        if "&'" in output and has_associated_type(function["sig"]["output"]):
            # Only in a signature does `&'a T::Item` imply that the item lives as long.
            params.append(f"_: {output}")
        body = f"let _: {output} = {name}{'::' * bool(passed)}{listed(passed)}({', '.join(args)});"
        return declared + ["Own"] * bool(more), params, [*clauses, *more], body

    def uses(self, path, item):
        """For a function, and for each member of an item: its name, and the parts of a function that uses it."""
        kind, it = only(item["inner"])
        if kind == "function":
            yield path, self.call(path, it)
        elif kind == "type_alias" and not has_associated_type(it["type"]):
            # A field may have its type through an alias. An alias does not state the bounds that an associated type needs.
            declared, _, clauses = self.generics(it["generics"])
            yield path, (declared, [f"it: ({applied(path, it)},)"], clauses, f"let _: ({self.type_or_blank(it['type'])},) = it;")
        elif kind == "trait":
            self.own, trait = "Own", applied(path, it)
            for member in self.promised(it["items"]):
                if function := member["inner"].get("function"):
                    name = f"<Own as {trait}>::{member['name']}"
                    yield f"{path}::{member['name']}", self.call(name, function, it["generics"], more=[f"Own: {trait}"])
        elif kind in ("struct", "enum"):
            yield from self.parts(path, kind, it)
            for block in self.promised(it["impls"]):
                if (impl := block["inner"]["impl"])["trait"] is None:
                    yield from self.methods(path, impl)

    def parts(self, path, kind, it):
        self.own = applied(path, it)
        declared, _, clauses = self.generics(it["generics"])
        variants = [(f"{path}::{one['name']}", one["inner"]["variant"]) for one in self.promised(it.get("variants", ()))]
        for name, variant in variants or [(path, it)] * (kind == "struct"):
            shape, fields = only(variant["kind"])
            fields = self.promised(fields if shape == "tuple" else fields["fields"] if fields else ())
            if fields:
                labels = ["r#" * (field["name"] in ("match", "type")) + field["name"] for field in fields]
                pattern = ", ".join(f"{label}: f{at}" for at, label in enumerate(labels))
                values = ", ".join(f"f{at}" for at in range(len(fields)))
                types = ", ".join(f"&{self.type_or_blank(field['inner']['struct_field'])}" for field in fields)
                # Within a finished tuple, no reference is coerced to one of another type.
                body = f"if let {name} {{ {pattern}, .. }} = it {{ let all = ({values},); let _: ({types},) = all; }}"
                yield name, (declared, [f"it: &{self.own}"], clauses, body)
            elif kind == "enum":
                pattern = name if shape == "plain" else f"{name} {{ .. }}"
                yield name, (declared, [f"it: {self.own}"], clauses, f"if let {pattern} = it {{}}")

    def methods(self, path, impl):
        self.own = self.type(impl["for"])
        for member in self.promised(impl["items"]):
            name = f"<{self.own}>::{member['name']}"
            if function := member["inner"].get("function"):
                yield f"{path}::{member['name']}", self.call(name, function, impl["generics"])
            else:
                declared, _, clauses = self.generics(impl["generics"])
                yield f"{path}::{member['name']}", (declared, [], clauses, f"let _ = {name};")


def listed(names):
    return f"<{', '.join(names)}>" if names else ""


def applied(path, item):
    return path + listed([param["name"] for param in item["generics"]["params"]])


def has_associated_type(of):
    return "qualified_path" in json.dumps(of)


def binder(bound):
    lifetimes = [param["name"] for param in bound["generic_params"]]
    return f"for{listed(lifetimes)} " if lifetimes else ""


def git(*words):
    return subprocess.run(["git", *words], cwd=HERE.parents[1], check=True, capture_output=True).stdout


def age(release):
    """Grows from each release to the next."""
    return int(git("rev-list", "--count", release, "--"))


def document(release, folder):
    """Builds the release's documentation in `folder`, and returns the folder with its JSON."""
    sources, documents = folder / release, folder / "target" / "doc"
    sources.mkdir()
    shutil.rmtree(documents, ignore_errors=True)
    # Releases share the checks of their libraries. Cargo tells their own sources apart by the files' times, which -m sets.
    subprocess.run(["tar", "-x", "-m", "-C", sources], input=git("archive", release), check=True)
    flags = "-Z unstable-options --output-format json --document-hidden-items"
    variables = os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": flags, "CARGO_TARGET_DIR": str(documents.parent)}
    command = "cargo doc --locked --no-deps --lib --all-features --workspace --exclude highwater-sim --exclude highwater-bench"
    subprocess.run(command.split(), cwd=sources, env=variables, check=True)
    return documents


def earlier_lines(release):
    releases = sorted((file.parent.name for file in HERE.glob("*/names.rs")), key=age)
    return [line for each in releases if age(each) < age(release) for line in (HERE / each / "names.rs").read_text().splitlines()]


def write(release, documents):
    earlier = dict.fromkeys(earlier_lines(release))
    earlier_paths = [line.split()[1] for line in earlier if line.startswith("use ")]
    api = Release(documents, age(release) <= age(LAST_WITH_HIDDEN), earlier_paths)
    broken = HERE / release / "broken.txt"
    left_out = {line.split()[0] for line in broken.read_text().splitlines()} if broken.exists() else set()
    lines = [f"// Written by `names.py {release}`."]
    lines += [f"use {path} as _;" for path in sorted(set(api.paths) - left_out, key=lambda path: (path.count("::"), path))]
    for name, (declared, params, clauses, body) in sorted(api.uses()):
        if name not in left_out:
            where = f" where {', '.join(clauses)}" if clauses else ""
            lines.append(f"const _: () = {{ fn f{listed(declared)}({', '.join(params)}){where} {{ {body} }} }};")
    (HERE / release / "names.rs").write_text("".join(f"{line}\n" for line in lines if line not in earlier))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        for release in sys.argv[1:]:
            write(release, document(release, pathlib.Path(folder)))
