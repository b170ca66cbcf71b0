"""Extracts the documentation of the settings from their source."""

from __future__ import annotations

import ast
import inspect
import itertools

from pydantic import BaseModel


def descriptions(kind: type[BaseModel]) -> dict[str, str]:
    """Return the docstring of each setting of the class `kind`, by name. Inherited settings are omitted."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(definition, ast.ClassDef)
    found = {}
    for node, following in itertools.pairwise(definition.body):
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name) and isinstance(following, ast.Expr):
            found[node.target.id] = str(ast.literal_eval(following.value))
    return {key: text for key, text in found.items() if key in kind.model_fields}
