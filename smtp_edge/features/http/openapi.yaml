openapi: 3.1.0
info: {title: smtpmesh submission, version: "1"}
security: [{user: []}, {}]
paths:
  /v1/messages:
    post:
      operationId: submit
      summary: Submit one message, for all of its recipients or for none.
      description: >-
        Without a login, clients in the listener's allow_networks may send to anyone, and others to its relay_domains.
        Requests from web pages are refused.
      parameters:
        - name: Idempotency-Key
          in: header
          description: The relay that accepted a request knows its key for at least 24 hours, for each user. Other relays do not.
          schema: {type: string, minLength: 1, maxLength: 255}
        - name: from
          in: query
          description: For message/rfc822 only. The envelope sender, by default from the From field. <> is the null sender.
          schema: {type: string}
        - name: to
          in: query
          description: For message/rfc822 only. The envelope recipients, by default from To, Cc and Bcc. Bcc is always removed.
          schema: {type: array, items: {type: string}}
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Message"}
            example: {from: "Billing <billing@example.org>", to: [ann@example.net], subject: Invoice 1042, text: Thank you.}
          message/rfc822:
            schema: {type: string, description: A whole message. Lines end in LF or CRLF.}
            example: "From: billing@example.org\nTo: ann@example.net\nSubject: Invoice 1042\n\nThank you.\n"
      responses:
        "202":
          description: Accepted, with the promise of SMTP's 250. A repeat gets the first answer.
          content:
            application/json:
              schema:
                type: object
                required: [id, message_id, node]
                properties:
                  id: {type: string, description: The queue_id of delivery events. Empty if a sink discarded the message.}
                  message_id: {type: string}
                  node: {type: string, description: The node that accepted the message.}
        "400": {$ref: "#/components/responses/Problem", description: The request or an address is malformed.}
        "401": {$ref: "#/components/responses/Problem", description: The login is missing or wrong.}
        "403": {$ref: "#/components/responses/Problem", description: A rule or a sink refuses the message for good.}
        "408": {$ref: "#/components/responses/Problem", description: The body came too slowly.}
        "409": {$ref: "#/components/responses/Problem", description: A request with this key is under way.}
        "413": {$ref: "#/components/responses/Problem", description: The message is too large or has too many recipients.}
        "415": {$ref: "#/components/responses/Problem", description: The body has another media type or is compressed.}
        "422": {$ref: "#/components/responses/Problem", description: The message exceeds a whole limit of its sender. Or an earlier request with this key was accepted and this one differs or exceeds a limit.}
        "503": {$ref: "#/components/responses/Problem", description: A temporary refusal. Repeat the request after Retry-After.}
components:
  securitySchemes:
    user: {type: http, scheme: basic, description: A user of the listener. Passwords are accepted over TLS only.}
  responses:
    Problem:
      description: The request was refused (RFC 9457).
      content:
        application/problem+json:
          schema:
            type: object
            required: [title, status, detail]
            properties:
              title: {type: string}
              status: {type: integer}
              detail: {type: string}
              refused:
                type: array
                description: The recipients that caused the refusal, each with the reply that an SMTP client would get.
                items:
                  type: object
                  required: [recipient, reply]
                  properties: {recipient: {type: string}, reply: {type: string}}
  schemas:
    Line: {type: string, pattern: "^[^\\r\\n\\x00]*$"}
    Mailbox:
      $ref: "#/components/schemas/Line"
      description: One address, as ann@example.net or Ann Doe <ann@example.net>.
    Mailboxes: {type: array, items: {$ref: "#/components/schemas/Mailbox"}}
    Message:
      type: object
      description: There must be at least one recipient.
      additionalProperties: false
      required: [from, subject]
      allOf:
        - anyOf: [{required: [to]}, {required: [cc]}, {required: [bcc]}]
        - anyOf: [{required: [text]}, {required: [html]}]
      properties:
        from: {$ref: "#/components/schemas/Mailbox"}
        to: {$ref: "#/components/schemas/Mailboxes"}
        cc: {$ref: "#/components/schemas/Mailboxes"}
        bcc: {$ref: "#/components/schemas/Mailboxes"}
        subject: {$ref: "#/components/schemas/Line"}
        text: {type: string}
        html: {type: string}
        headers:
          description: Other fields, such as Reply-To. Not those that the other keys or MIME set, and no Resent fields.
          type: object
          additionalProperties: {$ref: "#/components/schemas/Line"}
        attachments:
          type: array
          maxItems: 1000
          items:
            type: object
            additionalProperties: false
            required: [name, type, content]
            properties:
              name: {$ref: "#/components/schemas/Line", minLength: 1, maxLength: 255}
              type: {type: string, minLength: 1, maxLength: 255, description: A media type such as application/pdf.}
              content: {type: string, contentEncoding: base64}
