"""Check the rules for the package that ruff and import-linter do not have; run by `make check`."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "p2pftl"
MAX_MODULES_AT_ROOT = 3
FORBIDDEN_BUILTINS = {"compile", "__import__"}  # ruff covers eval and exec
FORBIDDEN_TEXT = {
    r"\"E\d{3}\"(?![^\n]*\"\"\")": "error code as a literal; use p2pftl.core.codes",
    r"\b(?!README)[A-Z_]{4,}\.md\b": "refers to a file that is not in the repository",
}
MAY_PRINT = (  # the command line, the displays that it passes, and what they print with
    "__main__.py",
    "cli/",
    "reporting/report/terminal/",
    "core/utils/logs.py",
    "core/utils/terminal_text.py",
    "simulation/ray/actor_log.py",  # Ray writes the output of an actor to its log
)
CORE = ("experiments", "hospital", "scenario", "twin")
MAY_NAME_POLICIES = ("methods.py", "robustness.py")  # the presets; the limits of robust rules
METHOD_PARTS = (
    "aggregator", "attack", "cloud", "codec", "exchange", "knowledge", "mixing", "pace",
    "partners", "task", "transfer",
)  # fmt: skip
ENTRY_POINTS = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text("utf-8"))["project"][
    "entry-points"
]
POLICY_CLASSES = {
    target.partition(":")[2]
    for part in METHOD_PARTS
    for target in ENTRY_POINTS.get(f"p2pftl.{part}", {}).values()
}


def find_faults(package: Path) -> Iterator[str]:
    """Yield "place: problem" for each violation."""
    if (count := len(list(package.glob("*.py")))) > MAX_MODULES_AT_ROOT:
        yield f"{package}: {count} modules; allowed: {MAX_MODULES_AT_ROOT}"
    for file in sorted(package.rglob("*.py")):
        text = file.read_text("utf-8")
        tree = ast.parse(text)
        is_subpackage = file.name == "__init__.py" and file.parent != package
        if is_subpackage and "May import" not in (ast.get_docstring(tree) or ""):
            yield f"{file}:1: say what the package holds, and what it 'May import'"
        is_core = file.relative_to(package).parts[0] in CORE and file.name not in MAY_NAME_POLICIES
        may_print = file.relative_to(package).as_posix().startswith(MAY_PRINT)
        for node in ast.walk(tree):
            if not may_print and isinstance(node, ast.expr) and _prints_or_exits(node):
                yield f"{file}:{node.lineno}: prints or exits; return a result, or log"
            if is_core and isinstance(node, ast.expr) and _tests_for_policy(node):
                yield f"{file}:{node.lineno}: tests for one policy; let the policy declare it"
            yield from (f"{file}:{problem}" for problem in _check_node(node))
            yield from (f"{file}:{problem}" for problem in _check_density(node))
        if file.name == "codes.py":
            continue
        for pattern, problem in FORBIDDEN_TEXT.items():
            for match in re.finditer(pattern, text):
                yield f"{file}:{text.count(chr(10), 0, match.start()) + 1}: {problem}"


def _prints_or_exits(node: ast.expr) -> bool:
    match node:
        case ast.Name(id="print" | "print_text") | ast.Call(func=ast.Name(id="SystemExit")):
            return True
        case ast.Attribute(value=ast.Name(id="sys"), attr="stdout" | "stderr" | "exit"):
            return True
    return False


def _tests_for_policy(node: ast.expr) -> bool:
    """Return whether an expression compares with the class or the name of a policy."""
    match node:
        case ast.Call(func=ast.Name(id="isinstance" | "issubclass"), args=[_, tested]):
            forbidden = POLICY_CLASSES
        case ast.Compare():
            tested = node
            forbidden = {*POLICY_CLASSES, "get_policy_name", "find_registered_name"}
        case _:
            return False
    return any(isinstance(part, ast.Name) and part.id in forbidden for part in ast.walk(tested))


def _check_node(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Call(func=ast.Name(id=name)) if name in FORBIDDEN_BUILTINS:
            yield f"{node.lineno}: {name} runs text as code"
        case ast.Attribute(ctx=ast.Store(), value=owner) if _is_twin(owner):
            yield f"{node.lineno}: assigns to a twin; call one of its methods"
        case ast.keyword(arg=str(name)) if re.match(r"_[a-z]", name):
            yield f"{node.lineno}: private argument {name}"
        case ast.keyword(arg="allow_pickle", value=value) if ast.unparse(value) != "False":
            yield f"{node.lineno}: nothing may be unpickled"


def _is_twin(node: ast.expr) -> bool:
    """Return whether an expression names a twin or one of its parts, as `twin.model` does."""
    match node:
        case ast.Name(id="twin" | "_twin") | ast.Attribute(attr="twin" | "_twin"):
            return True
        case ast.Attribute(value=owner):
            return _is_twin(owner)
    return False


def _check_density(node: ast.AST) -> Iterator[str]:
    """Yield "line: problem" if a statement or expression holds several ideas at once."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            is_swap = sorted(map(ast.unparse, targets)) == sorted(map(ast.unparse, values))
            if not is_swap:
                yield f"{node.lineno}: tuple assignment; write one assignment per line"
        case ast.IfExp():
            if any(isinstance(part, ast.IfExp) for part in (node.test, node.body, node.orelse)):
                yield f"{node.lineno}: nested conditional expression; use if statements"
        case ast.For() | ast.AsyncFor() | ast.comprehension() if isinstance(node.iter, ast.IfExp):
            yield f"{node.iter.lineno}: loop over a conditional expression; use an if statement"
        case ast.BinOp(op=ast.Mult()) if _is_sequence(node.left) and _is_truth_value(node.right):
            yield f"{node.lineno}: multiplication by a truth value; use an if statement"


def _is_sequence(node: ast.expr) -> bool:
    match node:
        case ast.JoinedStr() | ast.List() | ast.Tuple() | ast.Constant(value=str()):
            return True
    return False


def _is_truth_value(node: ast.expr) -> bool:
    match node:
        case ast.Compare() | ast.BoolOp() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.Call(func=ast.Name(id="bool" | "any" | "all" | "isinstance")):
            return True
        case ast.Call(func=function):
            return _is_truth_value(function)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name.lstrip("_").startswith(("is_", "has_", "was_", "with_"))
    return False


if __name__ == "__main__":
    sys.exit("\n".join(find_faults(PACKAGE)) or 0)
