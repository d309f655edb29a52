package admin

import "forebay/httpapi/problem"

// ConfirmParameter is the query parameter with which a caller accepts the consequences of an
// operation. Its value must be "true". See Request.Confirm.
const ConfirmParameter = "confirm"

// Confirm returns nil if the operation may proceed. consequences says, in full sentences, how many
// messages the operation can lose or repeat, and is empty if there are none.
//
// If there are consequences and the request lacks ConfirmParameter, the error is a problem with the
// code problem.ConfirmationRequired, whose detail is consequences. Otherwise the consequences are
// recorded in the audit log, so they must not contain secrets or personal data.
func (req *Request) Confirm(consequences string) error {
	if consequences == "" {
		return nil
	}
	if req.Query(ConfirmParameter) != "true" {
		return problem.New(problem.ConfirmationRequired, consequences)
	}
	req.AddLogAttr("confirmed", consequences)
	return nil
}
