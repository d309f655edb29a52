overlay: 1.0.0
info:
  title: Adapts the OpenAPI description to Go types that need only the standard library
  version: "1"
actions:
  - description: The client sets the request headers itself.
    target: $.paths.*..parameters[?(@['$ref'])]
    remove: true
  - target: $.components.parameters
    remove: true
  - target: $.paths.*.*.responses.*
    remove: true
  - target: $.components.responses
    remove: true
  - target: $.webhooks
    remove: true
  - target: $.components.schemas.Time
    update: {format: date-time}
  - target: $.components.schemas.UsageCount.properties.day
    update: {x-go-type: string}
  - description: Meta defines the fields of these objects, and a struct would drop the unlisted ones.
    target: $.components.schemas['TemplateComponent','TemplateParameter']
    update: {x-go-type: "map[string]any"}
  - target: $.components.schemas['Submission','Fallback'].properties.to
    update: {x-go-type: Recipients}
  - target: $.components.schemas.Submission.properties.metadata
    update: {x-go-type: "map[string]string"}
  - description: An empty list of event types differs from an omitted list.
    target: $.components.schemas.NewEndpoint.properties.types
    update: {x-omitempty: false, x-omitzero: true}
  - description: A change can set a field to its zero value, so the fields are pointers.
    target: $.components.schemas.EndpointChanges.properties[?(@.type != 'object')]
    update: {x-go-type-skip-optional-pointer: false}
  - description: The client reports a cancellation's status code in its result.
    target: $.components.schemas['Message','Canceled'].properties
    update:
      outcome_open:
        type: boolean
        description: Set only by the client's methods that cancel. No further attempt starts, but one in flight may still arrive.
  - description: A missing error is nil.
    target: $.components.schemas.*.properties.error
    update: {x-go-type-skip-optional-pointer: false}
