"""Build step that ships the files of `heturun init` inside the wheel. All metadata is in pyproject.toml."""

import runpy
import sys
import tempfile
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parent
PROJECT_FILES = runpy.run_path(str(ROOT / "pipeline" / "core" / "project_files.py"))


class BuildWithTemplates(build_py):
    """Also copy the files of `heturun init` into the built package."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:  # an editable install reads the originals
            return
        for path in PROJECT_FILES["project_files"](ROOT):
            target = Path(self.build_lib, PROJECT_FILES["TEMPLATES"], path)
            self.mkpath(str(target.parent))
            self.copy_file(str(ROOT / path), str(target))


# Build outside the checkout: setuptools reuses build/, so modules that have since been moved would end up in the wheel.
with tempfile.TemporaryDirectory(prefix="heturun-build-") as scratch:
    options = {"build": {"build_base": scratch}}
    if "sdist" not in sys.argv:  # an sdist packs its egg-info by relative path
        options["egg_info"] = {"egg_base": scratch}
    setup(cmdclass={"build_py": BuildWithTemplates}, options=options)
