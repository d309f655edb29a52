#!/usr/bin/env bash
# Lints the pages' JavaScript and their tests' scripts with ESLint, and checks the JSDoc types of the
# pages with TypeScript. It leaves out the files in unchecked.txt.
#
# Usage: check.sh, from the root of the repository, after `make lint-js` has installed the tools.
set -euo pipefail
tools=bin/lint-js
PATH=$PWD/$tools/node_modules/.bin:$PATH
list_files() { find "$@" -name '*.js' | grep -vxFf web/lint/unchecked.txt | sort; }

# The configuration finds its imports only next to the tools.
cp web/lint/eslint.config.js $tools
mapfile -t files < <(list_files web appliance/test/browser)
eslint --config $tools/eslint.config.js --max-warnings 0 "${files[@]}"

# With checkJs, TypeScript would also check the files that these import. Null checks are off, because
# dom.js looks up elements by IDs that the pages always have.
mapfile -t files < <(list_files web/static web/portal web/docs)
if grep -Lx '// @ts-check' "${files[@]}" | sed 's,$,: add the line "// @ts-check",' | grep .; then
	exit 1
fi
tsc --noEmit --allowJs --strict --strictNullChecks false --skipLibCheck --target es2023 \
	--module preserve --lib es2023,dom,dom.iterable "${files[@]}"
