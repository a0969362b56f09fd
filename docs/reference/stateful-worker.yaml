# docs/guides/generated-types.md has the options for each generator.
openapi: 3.1.0
info:
  title: nats-ring stateful worker
  version: "0.9"
  description: The requests of a sidecar with --state to its worker. Later releases may add fields to them.
  license: { name: MIT OR Apache-2.0, identifier: MIT OR Apache-2.0 }

paths:
  /health:
    get:
      operationId: health
      summary: List the operations
      responses:
        "200":
          description: The worker is ready
          content: { application/json: { schema: { $ref: "#/components/schemas/Health" } } }

  /call/{operation}:
    post:
      operationId: call
      summary: Handle a call, a read or a send
      parameters:
        - { name: operation, in: path, required: true, schema: { type: string } }
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/CallTurn" } } }
      responses:
        "200": { $ref: "#/components/responses/Commit" }
        4XX: { description: "Rejects a call, unless the status is 429. A send is retried" }

  /timer:
    post:
      operationId: timer
      summary: Handle a timer that has fired
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/TimerTurn" } } }
      responses:
        "200": { $ref: "#/components/responses/Commit" }

  /job/{operation}:
    post:
      operationId: job
      summary: Run an attempt at a job, outside any turn
      parameters:
        - { name: operation, in: path, required: true, schema: { type: string } }
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/JobRequest" } } }
      responses:
        "200":
          description: An object with the result. A streamed response has any number of objects with a progress before it
          content: { application/json: { schema: { $ref: "#/components/schemas/JobResponse" } } }

  /result:
    post:
      operationId: result
      summary: Handle the end of a job
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/ResultTurn" } } }
      responses:
        "200": { $ref: "#/components/responses/Commit" }

  /message:
    post:
      operationId: message
      summary: Handle a message of the consumed stream
      description: With messages_per_turn in the health response, the body is a MessageListTurn instead
      requestBody:
        required: true
        content: { application/json: { schema: { $ref: "#/components/schemas/MessageTurn" } } }
      responses:
        "200": { $ref: "#/components/responses/Commit" }

  /messages:
    post:
      operationId: messages
      summary: Handle a batch of messages, if the health response asks for batches
      description: With messages_per_turn in the health response, each item is a MessageListTurn instead
      requestBody:
        required: true
        content: { application/json: { schema: { type: array, items: { $ref: "#/components/schemas/MessageTurn" } } } }
      responses:
        "200":
          description: One result for each message, with its key, in any order
          content: { application/json: { schema: { type: array, items: { $ref: "#/components/schemas/TurnResult" } } } }

components:
  responses:
    Commit:
      description: The effects of the turn, which commit together
      content: { application/json: { schema: { $ref: "#/components/schemas/TurnResult" } } }

  schemas:
    Health:
      type: object
      required: [nulls]
      properties:
        operations: { type: [array, "null"], items: { type: string } }
        reads: { type: [array, "null"], items: { type: string }, description: "These change nothing, and can be watched" }
        internal: { type: [array, "null"], items: { type: string }, description: Only sends reach these }
        jobs:
          type: [object, "null"]
          additionalProperties: { type: integer }
          description: The operations of jobs, each with the number that this worker runs at once
        batch: { type: [integer, "null"], description: The largest batch of messages that the worker takes }
        messages_per_turn:
          type: [integer, "null"]
          minimum: 1
          maximum: 1000
          description: Asks for a list of up to this many of a key's messages in each turn
        nulls:
          type: string
          enum: [ignore]
          description: Makes a null in a result the same as an omitted field, as generated types need

    Turn:
      type: object
      # `state` and `timer` are always present, but some generators reject null in a required field. Their defaults keep
      # them required in TypeScript.
      required: [key, id, attempt]
      properties:
        key: { type: string }
        state: { default: null, description: "The key's state, or null if it has none" }
        id: { type: string, description: The same if the turn runs again }
        attempt: { type: integer, format: int64, description: Counts this owner's attempts from 1 }
        timer:
          type: [number, "null"]
          format: double
          default: null
          description: Seconds until the unnamed timer fires
        timers:
          type: object
          additionalProperties: { type: number, format: double }
          description: Seconds until each named timer fires
        jobs:
          type: object
          additionalProperties: { $ref: "#/components/schemas/PendingJob" }
          description: The key's jobs by name. Omitted if there is none

    PendingJob:
      type: object
      required: [operation]
      properties:
        operation: { type: string }
        progress: { description: "The latest progress of the job, only in a read" }

    CallTurn:
      allOf:
        - $ref: "#/components/schemas/Turn"
        - type: object
          properties:
            body: { description: "Any JSON, or null if the body was empty" }
            body_base64: { type: string, description: "Replaces body, if that is not JSON" }
            from: { type: string, description: "The sender's key, only in a send" }
            headers:
              type: object
              additionalProperties: { type: string }
              description: Those of --forward-headers, by their names in lower case

    TimerTurn:
      allOf:
        - $ref: "#/components/schemas/Turn"
        - type: object
          properties:
            name: { type: string, description: Omitted for the unnamed timer }

    ResultTurn:
      allOf:
        - $ref: "#/components/schemas/Turn"
        - type: object
          required: [name, operation]
          properties:
            name: { type: string, description: The name of the job }
            operation: { type: string }
            body: { description: The body of the job }
            body_base64: { type: string, description: "Replaces body, if that is not JSON" }
            result: { description: Any JSON. Omitted if the job has ended with an error }
            result_base64: { type: string, description: "Replaces result, if a Rust handler has returned other bytes" }
            error: { type: string, description: Why the job has no result. It may still have had an effect }

    JobRequest:
      type: object
      required: [key, name, id, attempt]
      properties:
        key: { type: string }
        name: { type: string }
        id: { type: string, description: The same in every attempt }
        attempt: { type: integer, format: int64, description: One more than the number of failed attempts }
        body: { description: "Any JSON, or null if the job has no body" }
        body_base64: { type: string, description: "Replaces body, if that is not JSON" }

    JobResponse:
      type: object
      additionalProperties: false
      properties:
        progress: { description: "Replaces the progress that reads see, with up to 64 KiB" }
        result: { description: Is passed to /result }

    MessageTurn:
      allOf:
        - $ref: "#/components/schemas/Turn"
        - type: object
          required: [subject, sequence, timestamp, headers]
          properties:
            body: { description: "Any JSON, or null if the message was empty" }
            body_base64: { type: string, description: "Replaces body, if that is not JSON" }
            subject: { type: string }
            sequence: { type: integer, format: int64 }
            timestamp: { type: string, format: date-time }
            headers: { type: object, additionalProperties: { type: string } }

    MessageListTurn:
      allOf:
        - $ref: "#/components/schemas/Turn"
        - type: object
          required: [messages]
          properties:
            messages:
              type: array
              items: { $ref: "#/components/schemas/ListedMessage" }
              description: The key's next messages, in stream order. There is at least one

    ListedMessage:
      type: object
      required: [id, subject, sequence, timestamp, headers]
      properties:
        id: { type: string, description: "The same if the message is handled again, unlike the turn's" }
        body: { description: "Any JSON, or null if the message was empty" }
        body_base64: { type: string, description: "Replaces body, if that is not JSON" }
        subject: { type: string }
        sequence: { type: integer, format: int64 }
        timestamp: { type: string, format: date-time }
        headers: { type: object, additionalProperties: { type: string } }

    TurnResult:
      type: object
      additionalProperties: false
      properties:
        key:
          type: [string, "null"]
          description: Repeats the turn's key. Each result of a batch needs it
          # Release 0.6 rejects even a null here, so these make oapi-codegen's and Spring's types omit an unset key.
          x-omitempty: true
          x-jackson-json-include-policy: NON_NULL
        state: { description: Replaces the state }
        reply: { description: Is sent to the caller }
        timer: { type: [number, "null"], format: double, description: "Sets the unnamed timer, in seconds from now" }
        timers:
          type: [object, "null"]
          additionalProperties: { type: [number, "null"], format: double }
          description: Sets timers by name, in seconds from now
        jobs:
          type: [object, "null"]
          additionalProperties: { $ref: "#/components/schemas/NewJob" }
          description: Starts jobs by name, and cancels any earlier ones of those names. Needs release 0.7
          x-omitempty: true
          x-jackson-json-include-policy: NON_NULL
        send: { type: [array, "null"], maxItems: 2048, items: { $ref: "#/components/schemas/Send" } }
        publish: { type: [array, "null"], items: { $ref: "#/components/schemas/Publish" } }
        clear:
          type: [array, "null"]
          items: { type: string, pattern: "^(state$|timers?$|timer:|jobs$|job:)" }
          description: 'What to delete: "state", "timer", "timers", "timer:<name>", "jobs" or "job:<name>"'

    NewJob:
      type: object
      additionalProperties: false
      required: [operation]
      properties:
        operation: { type: string }
        body: { description: Any JSON }
        body_base64: { type: [string, "null"], description: Bytes instead of body }
        timeout: { type: [number, "null"], format: double, description: "Seconds for one attempt: 300, or up to 86,400" }
        attempts: { type: [integer, "null"], description: "How many attempts may fail: 10, or up to a million" }

    Send:
      type: object
      additionalProperties: false
      required: [key, operation]
      properties:
        key: { type: string }
        operation: { type: string }
        body: { description: Any JSON }
        body_base64: { type: [string, "null"], description: Bytes instead of body }

    Publish:
      type: object
      additionalProperties: false
      required: [subject]
      properties:
        subject: { type: string }
        body: { description: "A string is published as text, and any other value as JSON" }
        body_base64: { type: [string, "null"], description: Bytes instead of body }
        headers: { type: [object, "null"], additionalProperties: { type: string } }
