"""Reduces the CPU time of each Python process on a test machine.

Ansible sends every task with a ZIP file of its libraries, and Python caches no bytecode for ZIP files.
"""

import gc
import marshal
import os
import zipimport
from _blake2 import blake2s

compile_source = zipimport._compile_source


def compile_cached(name, source):
    path = f"/run/bytecode-{blake2s(source).hexdigest()}"
    if not os.path.exists(path):
        partial = f"{path}.{os.getpid()}"
        with open(partial, "wb") as file:
            file.write(marshal.dumps(compile_source(name, source)))
        os.rename(partial, path)
    with open(path, "rb") as file:
        return marshal.loads(file.read())


zipimport._compile_source = compile_cached
# Ansible forks for every task, and a garbage collection in the child copies the pages that it visits.
gc.set_threshold(200_000)
