package channels

import (
	"fmt"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// otherProvidersLists are files that each suppress ann@example.org.
var otherProvidersLists = []string{
	// documentation.mailgun.com, POST /v3/{domain_name}/bounces/import and its two siblings
	"address,code,error,created_at\nann@example.org,550,No such user," + mailgunListTime,
	"address,tags,created_at\nann@example.org,*," + mailgunListTime,
	"address,created_at\nann@example.org," + mailgunListTime,
	// The fields of twilio.com/docs/sendgrid/api-reference/bounces-api/retrieve-all-bounces
	"status,reason,email,created\n5.1.1,\"550 No,\nask pm@example.org\",ann@example.org,1790000000",
	// Mandrill's API reference, /exports/rejects
	"email,reason,detail,created_at,expires_at,last_event_at,expires_at\nann@example.org,spam,,,,,",
	// The fields of github.com/ActiveCampaign/postmark-dotnet/wiki/Managing-Suppressions
	"EmailAddress,SuppressionReason,Origin,CreatedAt\nann@example.org,HardBounce,Recipient,",
	// The fields of developers.sparkpost.com/api/suppression-list
	"recipient,type,source\nann@example.org,non_transactional,List Unsubscribe",
	// developers.telnyx.com/api-reference/email-suppressions/export-suppressions-as-csv
	"id,to,from,reason,source,scope,status,domain_id,created_at,updated_at,expires_at,group_id\n" +
		"7,ann@example.org,shop@example.org,,,,,,,,,",
	// From a spreadsheet
	"\ufeffSender email,\"E-Mail Address\"\r\nshop@example.org,Ann@example.org\r\n",
	"email\nann@example.org",
	"Email Address,Address,Phone Number\nann@example.org,1 Main St,(202) 555-0123",
	"email\n12345\nbob smith@example.org\nann@example.org",
	listWithFourTypos,
	"id;email\n1;ann@example.org",
	`"id";"email"` + "\n1;ann@example.org",
	"sep=;\nName, first;Email\nAnn, B;ann@example.org",
	"id\tname\temail\n1\t\tann@example.org",
	"\xff\xfet\x00o\x00\n\x00" + strings.Join(strings.Split("ann@example.org", ""), "\x00") + "\x00",
	"The \"Spring\" list of 2026-11-02,\n,\n\n Name , EMAIL_ADDRESS ,,\n,\nM\xfcller, \"ann@example.org\",,\n \n",
}

const listWithFourTypos = "id,email\n1,bob@example\n2,\n3\n4,ann@example.org\n5,bob2.example.org"

const mailgunListTime = `"Mon, 02 Nov 2026 10:00:00 UTC"`

func TestSuppressionImportReadsOtherProvidersLists(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const ann = "ann@example.org"
		n := appliancetest.Start(t)
		// want is the list without its times, or a part of the error.
		check := func(query, file, want string) {
			t.Helper()
			status, text := n.Request("PUT", "/v1/suppressions"+query, file, "Content-Type", "text/csv")
			_, list, _ := strings.Cut(n.MustGet("/v1/suppressions?format=csv"), "\n")
			list = regexp.MustCompile(`,[-\dT:]+Z|,\n`).ReplaceAllString(list, "")
			if list != want && (list != "" || status/100 != 4 || !strings.Contains(text, want)) {
				t.Errorf("%s %q: got %d %s and the list %q, want %q", query, file, status, text, list, want)
			}
			changeSuppressions(t, n, 204, "DELETE", ann, "")
		}
		for _, file := range otherProvidersLists {
			check("", file, ann+",manual,all")
			check("?reason=unsubscribe&scope=bulk_email", file, ann+",unsubscribe,bulk_email")
		}
		for file, want := range map[string]string{
			"Address , Reason,Created_at,SCOPE\n" + ann + ",Unsubscribe,,bulk_email": ann + ",unsubscribe,bulk_email",
			"scope;reason;address\nbulk_email;unsubscribe;" + ann:                    ann + ",unsubscribe,bulk_email",
			"Email,Scope,Reason\n" + ann + ",bulk_email,unsubscribe":                 ann + ",unsubscribe,bulk_email",
			ann + ",BOUNCE\n  \n":                                             ann + ",bounce,all",
			"sender,customer\nshop@example.org," + ann:                        "exactly one column",
			"email,recipient\nshop@example.org," + ann:                        "exactly one column",
			"address,to\nshop@example.org," + ann:                             "exactly one column",
			"bob@example.org,email\nbob@example.org," + ann:                   "Row 1, column 2, ",
			"Bob,bob@example.org\nname,email\nAnn," + ann:                     "Row 1, column 1, ",
			"id,email\n1,bob@example\n2":                                      "No row has a valid address in column 2",
			"phone\n+12025550123\n12025550124":                                "Row 3, column 1 (phone), ",
			"phone\n+12025550123\n(202) 555-0124":                             "must start with +",
			"phone\n+12025550123\n1.2E+10":                                    "must start with +",
			"phone\n+1 202 555 0123 / 0124":                                   "must be one possible phone number",
			"Title\n\nnote,phone\n\"a\nb\",+12025550123\n\nc,2025550124":      "Row 6, column 2 (phone), ",
			ann + "\nbob@example":                                             "Row 2, ",
			"address,reason,created_at,scope\n" + ann + ",,,bulk":             "column 4 (scope)",
			"address,reason,created_at\n" + ann + ",,11/02/2026":              "column 3 (created_at)",
			"name,email,notes\nDoe, John,john@example.org,\nAnn," + ann + ",": "Row 2, column 2 (email), ",
			"email\n" + ann + ",bob@example.org":                              "Row 2 has an address after",
			"bob@example.org,bounce\nemail\n" + ann:                           "Row 2, column 1, ",
			"address,reason,reason\n" + ann:                                   "repeats a name",
			"address,reason\n" + ann + ",unsubscribe\nb@b.org,spm":            "Row 3, column 2 (reason), ",
			"12025550123,manual,2026-11-02T10:00:00Z,all,":                    "a spreadsheet drops the +",
			"{\n \"EmailAddress\": \"" + ann + "\"\n}":                        "The file is JSON",
			"PK\x03\x04\x14\x00":                                              "workbook",
			"t\x00o\x00\n\x00":                                                "Save it as CSV in UTF-8",
		} {
			check("", file, want)
		}
		check("", "email,code\r"+ann+",550\r", "with LF or CRLF")
		// These rows must not be skipped, because somebody would go on getting messages.
		for _, row := range []string{
			"Bob,whatsapp:+12025550124",
			"Bob,2025550124 x12",
			"Bob,mailto:bob@example.org",
			"Bob,bob@example.org; eve@example.org",
			"Bob,bob@example.org (work)",
			"Bob,bob@m\xfcller.example",
			"Doe, Bob,bob@example.org",
			`Bob "B" Doe,bob@example.org`,
		} {
			check("", "name,to\nAnn,"+ann+"\n"+row, "Row 3")
		}
		check("?reason=unsubscribe&scope=bulk_email", ann+",bounce,,all", ann+",bounce,all")
		check("?scope=bulk_email", ann, ann+",manual,bulk_email")
		check("?scope=sms", listWithFourTypos, "requires a phone number")
		check("?scope=", ann, `"parameter":"scope"`)
		check("?reason=whim", ann, `"parameter":"reason"`)
	})
}

func TestSuppressionImportReadsPhoneNumbersWithPunctuation(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		changeSuppressions(t, n, 204, "PUT", "", "Name,Phone\nAnn,+1 415 555 2671\nBob,+1 (202) 555\u20110123\n"+
			"Eve,(+49) 151.1234.5678\nJan,'+49 (0)30/123456\n")
		checkSuppressions(t, n, "+12025550123", "+14155552671", "+4915112345678", "+4930123456")
	})
}

// The rows are as long as those of Mailchimp's audience export.
func TestSuppressionImportKeepsOnlyTheAddressesOfALargeFile(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		var file strings.Builder
		file.WriteString("Email Address,First Name,Address,Phone Number,NOTES\n")
		for i := range 20_000 {
			fmt.Fprintf(&file, "person%d@example.org,Ann,1 Main St,555-0123,%s\n", i, strings.Repeat("x", 300))
		}

		changeSuppressions(t, n, 422, "PUT", "", file.String()+"mailto:last@example.org\n")
		checkSuppressions(t, n)
		changeSuppressions(t, n, 204, "PUT", "", file.String())
		if count := strings.Count(n.MustGet("/v1/suppressions?format=csv"), "@"); count != 20_000 {
			t.Errorf("the list has %d entries, want 20000", count)
		}

		long := strings.Repeat("a", 60) + "@" + strings.Repeat("b", 60) + ".example\n"
		changeSuppressions(t, n, 413, "PUT", "", strings.Repeat(long, 40_000))
	})
}

func TestSuppressionExportHasNoFormulasAndIsReadBack(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		for address, wantCell := range map[string]string{
			"=1+2@example.org":  "'=1+2@example.org",
			"+1+2@example.org":  "'+1+2@example.org",
			"-2@example.org":    "'-2@example.org",
			"＝1@example.org":    "'＝1@example.org",
			"'=1@example.org":   "''=1@example.org",
			"'ann@example.org":  "'ann@example.org",
			"a=b+c@example.org": "a=b+c@example.org",
			"+4915112345678":    "+4915112345678",
		} {
			path := url.PathEscape(address)
			changeSuppressions(t, n, 204, "PUT", path, "")
			export := n.MustGet("/v1/suppressions?format=csv")
			if !strings.Contains(export, "\n"+wantCell+",manual,") {
				t.Errorf("%s: got %q, want the cell %s", address, export, wantCell)
			}

			for _, file := range []string{export, "name,recipient\nAnn," + wantCell} {
				changeSuppressions(t, n, 204, "DELETE", path, "")
				changeSuppressions(t, n, 204, "PUT", "", file)
				var page struct{ Data []struct{ Address string } }
				_, err := n.Target().Get("/v1/suppressions", &page)
				if err != nil || len(page.Data) != 1 || page.Data[0].Address != address {
					t.Fatalf("%q was read as %+v, %v; want %s", file, page.Data, err, address)
				}
			}
			changeSuppressions(t, n, 204, "DELETE", path, "")
		}

		// IDs may outlive their provider, and other programs escape phone numbers too.
		const rest = ",manual,2026-11-02T10:00:00Z,all,\n"
		changeSuppressions(t, n, 204, "PUT", "", "'+4915112345678"+rest+"-1001234567890"+rest+"'@sum(a1)"+rest)
		export := n.MustGet("/v1/suppressions?format=csv")
		for _, cell := range []string{"+4915112345678", "-1001234567890", "'@sum(a1)"} {
			if !strings.Contains(export, "\n"+cell+rest) {
				t.Errorf("got %q, want the cell %s", export, cell)
			}
		}
	})
}
