# The parts of openapi.json that do not follow from the .proto files.
openapi: 3.0.3
info:
  title: Firn
  version: v1
  description: >-
    The admin API of a Firn cluster. Any gateway answers for the whole cluster. A list with page_size has pages of
    500 items unless it is given.
servers: [{url: /}]
security: [{token: []}]
components:
  securitySchemes:
    token: {type: http, scheme: bearer, description: "What `firn token create` has printed."}
  parameters:
    IdempotencyKey:
      name: Idempotency-Key
      in: header
      description: A random text. A repeat of the request with the same key gets the first answer.
      schema: {type: string, maxLength: 255}
  responses:
    Failure:
      description: The request has failed.
      content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}
    SignedIn:
      description: Success.
      content: {application/json: {schema: {$ref: "#/components/schemas/BrowserSession"}}}
  schemas:
    Error:
      type: object
      required: [code, message]
      properties:
        code:
          type: string
          description: >-
            invalid, out_of_range, unauthenticated, denied, not_found, no_route, exists, busy, read_only, fenced,
            canceled, internal, corrupt, unsupported, unavailable or no_space.
        message: {type: string}
        field: {type: string, description: "The field of the request that is at fault, if that is known."}
    BrowserSession:
      type: object
      properties:
        key: {type: string, description: "Only after signing in. Send it as Firn-Session-Key, beside the cookie."}
        name: {type: string}
        role: {type: string}
        may_change: {type: boolean}
        may_administer: {type: boolean}
        may_monitor: {type: boolean}
        expires: {type: string}
paths:
  /v1/volumes/{name}/image:
    post:
      operationId: Images_Upload
      tags: [Images]
      description: Makes a new volume from a disk image, and answers when its data are durable.
      parameters:
      - {name: name, in: path, required: true, schema: {type: string}}
      - {name: format, in: query, schema: {type: string}, description: "raw or qcow2. The default goes by the content."}
      - {name: template, in: query, schema: {type: boolean}, description: "Keep the volume read-only, for clones."}
      - name: size_bytes
        in: query
        description: The exact length of a body without Content-Length.
        schema: &number {type: integer, format: int64}
      - {name: replicas, in: query, schema: *number}
      - {name: block_size, in: query, schema: *number}
      - {name: quota_bytes, in: query, schema: *number}
      - {name: iops_limit, in: query, schema: *number}
      - {name: bandwidth_limit, in: query, schema: *number}
      - {name: tier_after_seconds, in: query, schema: *number}
      requestBody:
        required: true
        content: {application/octet-stream: {schema: {type: string, format: binary}}}
      responses:
        "200":
          description: Success.
          content: {application/json: {schema: {$ref: "#/components/schemas/Volume"}}}
        default: &failure {$ref: "#/components/responses/Failure"}
  /v1/session:
    post:
      operationId: Session_SignIn
      tags: [Session]
      description: Signs a browser in, and sets its cookie. Scripts need no session.
      security: []
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                secret: {type: string, description: "A token, or the secret in a link of `firn console`."}
      responses: &session {"200": {$ref: "#/components/responses/SignedIn"}, default: *failure}
    get:
      operationId: Session_Show
      tags: [Session]
      responses: *session
    delete:
      operationId: Session_SignOut
      tags: [Session]
      responses: {"200": {description: Success.}, default: *failure}
