# The oapi-codegen configuration for httpapi/client/types.gen.go. Paths are relative to packaging/.
package: client
generate:
  models: true
compatibility:
  always-prefix-enum-values: true
output-options:
  include-operation-ids: [listMessages]
  skip-prune: true
  skip-enum-validate: true
  name-normalizer: ToCamelCaseWithInitialisms
  prefer-skip-optional-pointer: true
  prefer-skip-optional-pointer-with-omitzero: true
  overlay:
    path: clients/go/overlay.yaml
