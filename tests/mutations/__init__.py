"""Mutations: deliberate bugs that show whether the searches for bugs are strong enough.

Each is a patch that breaks one rule, registered with the searches that must detect it (see `registry`).
`python -m tests.mutations` runs the searches.
"""

from tests.support.build import import_uncompiled

import_uncompiled()  # mutations patch the data path
