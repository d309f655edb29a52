// @ts-check

// Swagger UI takes every media type with "json" in its name for one JSON value. It would send a
// batch as one quoted string, and put "can't parse JSON" above the results. This plugin tells it
// that NDJSON is plain text. The request's Content-Type stays as it is.
// See https://swagger.io/docs/open-source-tools/swagger-ui/customization/plugin-api.

/**
 * @typedef {{ contentType?: string }} BodyProps
 * @typedef {object} System The parts of Swagger UI that the plugin uses.
 * @property {{ getSampleSchema(schema: unknown, type?: string, ...rest: unknown[]): unknown }} fn
 * @property {{ createElement(component: unknown, props: BodyProps): unknown }} React
 */

/** @param {System} system */
function ndjsonPlugin({ fn, React }) {
  const { getSampleSchema } = fn;
  /** @param {string} [type] */
  const displayType = (type) => (type === "application/x-ndjson" ? "text/plain" : type);

  return {
    /** @type {System["fn"]} */
    fn: {
      getSampleSchema: (schema, type, ...rest) =>
        getSampleSchema(schema, displayType(type), ...rest),
    },
    wrapComponents: {
      /** @type {(original: unknown) => (props: BodyProps) => unknown} */
      responseBody: (original) => (props) =>
        React.createElement(original, { ...props, contentType: displayType(props.contentType) }),
    },
  };
}

Object.assign(window, { ndjsonPlugin }); // for the settings in docs.go
