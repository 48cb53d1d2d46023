"""Mutation testing of the lines that a change touched, for `scripts/mutants changed`.

`__main__` reads the diff and starts pytest in a `sandbox`. There, `plugin` collects the tests once, and forks for each
mutant that `operators` finds. `patching` applies the mutant in the child's memory, so no file ever contains one.
Code that runs only during an import or in a subprocess is therefore reported as uncovered. Caches are cleared
between tests only in the modules that a mutant changes, so a cached caller elsewhere can hide a covering test.

Two existing tools were considered. mutmut 3.10 selects functions instead of lines, and skips properties and module
constants, where our SQL is. cosmic-ray 8.9 edits files in place, and starts the whole test command for every mutant.
"""
