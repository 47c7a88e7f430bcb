package normal

import (
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

func TestFormIsEqualForEquivalentSpellings(t *testing.T) {
	for language, texts := range map[string][]string{
		"English": {"New York", " new\t YORK ", "ｎｅｗ\u00a0ｙｏｒｋ"}, "German": {"Straße", "STRASSE", "Stra\u00adsse"}, "French": {"Œuvre d’été", "oeuvre d'ete"},
		"Spanish": {"Año", "ano"}, "Portuguese": {"São João", "sao joao"}, "Italian": {"Città", "citta"}, "Polish": {"Łódź", "lodz"},
		"Czech": {"Příliš", "prilis"}, "Danish": {"Ærø", "aero"}, "Icelandic": {"Þórður", "thordur"}, "Romanian": {"Țară", "Ţara", "tara"},
		"Turkish": {"İstanbul", "ISTANBUL", "ıstanbul", "istanbul"}, "Vietnamese": {"Đà Nẵng", "da nang"}, "Greek": {"ΟΔΟΣ", "οδός"},
		"Russian": {"Ёлка", "елка"}, "Ukrainian": {"Київ", "КИІВ"}, "Arabic": {"مُحَمَّـد", "محمد"}, "Persian": {"می\u200cخواهم", "می خواهم"},
		"Hebrew": {"שָׁלוֹם", "שלום"}, "Hindi": {"क्\u200dष", "क्ष"}, "Japanese": {"ｶﾞｲﾄﾞ", "ガイド"}, "Korean": {"감", "\u1100\u1161\u11b7"},
		"Chinese": {"中文\u3000输入", "中文 输入"}, "Thai": {"ภาษา\u200bไทย", "ภาษาไทย"}, "Urdu": {"کتابی ۱۲", "كتابي 12"}, "emoji": {"❤\ufe0f", "❤"},
	} {
		for _, text := range texts[1:] {
			if got, want := Form(text), Form(texts[0]); got != want {
				t.Errorf("%s: got %q for %q, want %q", language, got, text, want)
			}
		}
	}
}

func TestFormKeepsMarksThatDistinguishLetters(t *testing.T) {
	for _, pair := range [][2]string{{"कि", "की"}, {"мой", "мои"}, {"ガ", "カ"}, {"ไม่", "ไม้"}} {
		if Form(pair[0]) == Form(pair[1]) {
			t.Errorf("%q and %q have the same form", pair[0], pair[1])
		}
	}
}

func TestMatchOffsetsYieldsLeadingWordsOrCharacters(t *testing.T) {
	for text, want := range map[string]string{
		"a b c d e": "a b c d e|b c d e|c d e|d e", "xyz-123, ok": "xyz-123, ok|123, ok|ok", "o'neil": "o'neil", "🌱plants": "🌱plants|plants", "(a)": "(a)|a)",
		"一二三四五六七八九": "一二三四五六七八九|二三四五六七八九|三四五六七八九|四五六七八九|五六七八九|六七八九|七八九|八九", "ガイド tv": "ガイド tv|イド tv|ド tv|tv",
	} {
		form := Form(text)
		var got []string
		for start := range MatchOffsets(form) {
			got = append(got, form[start:])
		}

		if strings.Join(got, "|") != Form(want) {
			t.Errorf("%q: got %q, want %s", text, got, want)
		}
	}
}

func TestWordSetMatchesOnlyWholeWords(t *testing.T) {
	var set WordSet
	for _, word := range []string{"Sex", "bad word", "c#", "配信"} {
		set.Add(Form(word))
	}

	for text, want := range map[string]bool{
		"Essex": false, "sextant": false, "sex shop": true, "SÉX's": true, "a_sex.b": true, "s\u200bex": true, "🌱sex": true, "看sex": true,
		"se\u200cx": true, "se\u200ax": true, "sex\u200bdoll": true, "sex\u3164tape": true, "sex™": true,
		"bad-word": true, "a bad, word": true, "bad words": false, "learn c# now": true, "vitamin c": false, "有料配信中": true,
	} {
		if got := set.Matches(text, Form(text)); got != want {
			t.Errorf("%q: got %v, want %v", text, got, want)
		}
	}
}

func TestMayContainPIIDetectsEmailCardAndPhoneNumbers(t *testing.T) {
	for text, want := range map[string]bool{
		"ann@example.com": true, "mail ann ＠ example.com": true, "4111 1111 1111 1111": true, "+1 (555) 010-9999": true, "٠١٢٣٤٥٦٧٨": true,
		"555−123_4567": true, "iphone 15 pro 256": false, "1920x1080": false, "@nasa": false, "meet @ noon": false,
	} {
		if got := MayContainPII(Form(text)); got != want {
			t.Errorf("%q: got %v, want %v", text, got, want)
		}
	}
}

func TestWordsThatSoundAlikeHaveOneKey(t *testing.T) {
	for want, texts := range map[string][]string{
		"nt ": {"knight", "nite", "night"}, "fn ": {"phone", "fone"}, "rt ": {"write", "right"}, "skl ": {"school", "skool"}, "lm ": {"lamb", "lam"},
		"sm# ": {"smith", "smyth"}, "nxn ": {"nation", "nashun"}, "brj ": {"bridge", "brij"}, "sn ": {"sign", "scene"}, "wl 11 ": {"whale 11", "wail-11"},
	} {
		for _, text := range texts {
			if got := string(AppendPhoneticKey(nil, text)); got != want {
				t.Errorf("%q: got %q, want %q", text, got, want)
			}
		}
	}
}

func FuzzAnyTextHasAFormThatIsFoundFromItsBeginning(f *testing.F) {
	f.Add("İstanbul ｶﾞｲﾄﾞ \u0301감\u200c❤\ufe0f")
	f.Fuzz(func(t *testing.T, text string) {
		form := Form(strings.ToValidUTF8(text, ""))
		if !utf8.ValidString(form) || strings.Contains(form, "\x00") || form != strings.TrimSpace(form) {
			t.Fatalf("Form = %q, want trimmed UTF-8 without NUL", form)
		}

		starts := slices.Collect(MatchOffsets(form))
		if form != "" && (len(starts) == 0 || starts[0] != 0 || starts[len(starts)-1] >= len(form)) {
			t.Errorf("MatchOffsets = %v for %q, want offsets within the form, beginning with 0", starts, form)
		}

		if sound := AppendPhoneticKey(nil, form); !utf8.Valid(sound) {
			t.Errorf("AppendPhoneticKey = %q, want valid UTF-8", sound)
		}
	})
}
