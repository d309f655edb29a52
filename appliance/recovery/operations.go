package recovery

import "forebay/httpapi/admin"

// Operations returns what operators can do about losses, before and after. An audit may need other
// nodes, so it is in package tracking.
func Operations(g *Guard, a *Auditor) []admin.Operation {
	return []admin.Operation{{
		Route: "GET /backup", Words: "make a backup",
		Role: admin.Administer, Discloses: true,
		Do: func(x *admin.Request) (any, error) {
			err := g.Backup(x.Context(), x.Stream("application/octet-stream"), a.store)
			if err == nil {
				x.Log("admin: backup written")
			}
			return nil, err
		},
	}, {
		Route: "POST /audit/write-off", Words: "write off the messages that are missing",
		Role: admin.Operate,
		Do:   func(x *admin.Request) (any, error) { return a.WriteOff(x.Context()) },
	}}
}
