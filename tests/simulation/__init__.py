from tests.support.build import import_uncompiled

import_uncompiled()  # mutations patch the data path
