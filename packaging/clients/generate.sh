#!/usr/bin/env bash
# Generates the clients' types from the OpenAPI description and compiles the TypeScript client.
#
# Usage: generate.sh [DIR], from the root of the repository, after `make generate` has installed the
# tools. The files are written to their usual paths below DIR, which defaults to the repository.
set -euo pipefail
out=${1:-.}
spec=$PWD/httpapi/openapi.yaml
PATH=$PWD/bin/clients/node_modules/.bin:$PATH

# The compiler runs on a copy below bin/clients, where it finds the client's dependencies.
typescript=packaging/clients/typescript
build=$(mktemp -d bin/clients/build.XXX)
trap 'rm -rf "$build"' EXIT
cp -r $typescript/{src,package.json,tsconfig.json} "$build"
openapi-typescript "$spec" --default-non-nullable=false --root-types --root-types-no-schema-prefix \
	>"$build/openapi.d.ts"
tsc --project "$build"
mkdir -p "$out/$typescript"
cp -r "$build"/{dist,openapi.d.ts} "$out/$typescript"

# The generator's package comment is removed, because the package has its own.
"${GO:-go}" -C packaging tool oapi-codegen -config clients/go/codegen.yaml "$spec" >"$build/types"
mkdir -p "$out/httpapi/client"
sed -e '1,2d' -e 's/^package /\n&/' "$build/types" >"$out/httpapi/client/types.gen.go"
