package limits

import (
	"context"
	"slices"

	"forebay/httpapi"
	"forebay/httpapi/admin"
)

// Operations returns what operators can ask about limits. refused returns why this node has refused
// requests of an account lately.
func (r *Limits) Operations(refused func(account string) []httpapi.Limited) []admin.Operation {
	return []admin.Operation{{
		Route: "GET /limits/:account", Words: "look at the limits of account :account",
		Role: admin.Look,
		Do:   r.show,
		Here: func(_ context.Context, q admin.NodeRequest) (any, error) {
			return refused(string(q.Account)), nil
		},
	}}
}

func (r *Limits) show(x *admin.Request) (any, error) {
	view, err := r.Limits(x.Context(), x.Account)
	if err != nil {
		return nil, err
	}
	refused, missed := admin.AskAll[[]httpapi.Limited](x)
	view.Refused = httpapi.MergeLimited(slices.Concat(refused...))
	view.Unanswered = admin.Unanswered(missed)
	return view, nil
}
