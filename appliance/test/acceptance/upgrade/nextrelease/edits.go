package main

// edit replaces oldText, which must occur exactly once in the file. As in the additions,
// NEXT_FORMAT stands for the new format version.
type edit struct{ file, oldText, newText string }

func insertBefore(file, anchor, line string) edit {
	return edit{file, anchor, line + "\n" + anchor}
}

func addField(file, structName, declaration, tag string) edit {
	start := structName + " struct {\n"
	return edit{file, start, start + declaration + " `" + tag + "`\n"}
}

var edits = []edit{
	// These edits connect the additions to the existing code.
	{"wal/compat/version.go", "func Supported(", "func previouslySupported("},
	{"wal/writer.go", "= encodeBlock(", "= w.log.encodeBlock("},
	{"wal/block.go", "s2.Decode(", "decompressBlock("},
	{"sink/store/postgres/transaction.go",
		"CALL insert_usage_and_deliveries", "CALL next_procedure"},

	// A message field, in the files that packaging/doc/architecture.md lists.
	addField("wal/message/message.go", "type Message", "NextField string",
		`since:"NEXT_FORMAT" number:"200"`),
	insertBefore("sink/store/postgres/row.go", `{"status", "text",`, `{"next_column", "text",
		func(r *messageRow) any { return (*nullIfEmptyText)(&r.NextField) }},`),
	addField("httpapi/payload/decode.go", "type submission", "NextField string",
		`json:"next_field"`),
	insertBefore("httpapi/payload/decode.go", "m.ClientRef, m.CallbackURL =",
		"m.NextField = sub.NextField"),
	{"httpapi/access_rules.go", `submissionFields = "`, `submissionFields = "next_field `},
	addField("httpapi/view.go", "type MessageView", "NextField string",
		`json:"next_field,omitzero"`),
	insertBefore("httpapi/view.go", "ClientRef: r.ClientRef,", "NextField: r.NextField,"),

	// A field of the delivery state.
	addField("wal/message/state.go", "type State", "NextState string",
		`since:"NEXT_FORMAT" number:"200"`),
	insertBefore("wal/message/state.go", "s.ProviderID = cmp.Or(",
		"s.NextState = cmp.Or(s.NextState, update.NextState)"),
	insertBefore("sink/store/postgres/row.go", `{"attempts", "json",`, `{"next_state", "text",
		func(r *messageRow) any { return (*nullIfEmptyText)(&r.NextState) }},`),
	addField("httpapi/view.go", "type MessageView", "NextState string",
		`json:"next_state,omitzero"`),
	insertBefore("httpapi/view.go", "ClientRef: r.ClientRef,", "NextState: r.NextState,"),

	// Two deliberate bugs, which set these fields whatever the format version is.
	insertBefore("sink/store.go", "s.StoredAt = now",
		`if r.ClientRef == "set-in-state" { s.NextState = r.ClientRef }`),
	insertBefore("sink/hooks.go", "callback.State =",
		`if r.ClientRef == "set-in-callback" { callback.NextField = r.ClientRef }`),

	// An account field: nested in two Raft commands, and in the snapshot.
	addField("raftstate/account/command.go", "FieldChanges", "NextField *string",
		`since:"NEXT_FORMAT" json:"next_release_command,omitzero"`),
	addField("raftstate/account/account.go", "type Account", "NextField string",
		`since:"NEXT_FORMAT" json:"next_release_field,omitzero"`),
	insertBefore("raftstate/account/state.go", "setIfNotNil(&r.Name,",
		"setIfNotNil(&r.NextField, c.NextField)"),
	insertBefore("appliance/internal/cluster/accounts.go", `"callback_url providers allowed_from":`,
		`"next_release_command": access.AdminRole,`),
	addField("appliance/internal/transfer/file.go", "type Account", "NextField string",
		`json:"next_field,omitzero"`),
	{"appliance/internal/transfer/convert.go", "settings := account.Account{",
		"settings := account.Account{NextField: a.NextField,"},
}
