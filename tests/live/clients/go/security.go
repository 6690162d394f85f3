package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// runSecurityCases is franz-go for security.py, which describes the lines on standard input and output.
func runSecurityCases() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		f := strings.Split(lines.Text(), "\t")
		if why := writeAndRead(f[0], f[1], f[2], f[3], f[4], f[5], f[6]); why != nil {
			fmt.Printf("%q\n", why)
		} else {
			fmt.Println("ok")
		}
	}
}

func writeAndRead(bootstrap, protocol, mechanism, user, secret, certificate, topic string) error {
	options := []kgo.Opt{kgo.SeedBrokers(bootstrap), kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic)}
	if strings.HasSuffix(protocol, "SSL") {
		config, err := tlsConfig(certificate)
		if err != nil {
			return err
		}
		options = append(options, kgo.DialTLSConfig(config))
	}
	if mechanism != "" {
		options = append(options, kgo.SASL(map[string]sasl.Mechanism{
			"PLAIN":         plain.Auth{User: user, Pass: secret}.AsMechanism(),
			"SCRAM-SHA-256": scram.Auth{User: user, Pass: secret}.AsSha256Mechanism(),
			"SCRAM-SHA-512": scram.Auth{User: user, Pass: secret}.AsSha512Mechanism(),
			"OAUTHBEARER":   oauth.Auth{Token: secret}.AsMechanism(),
		}[mechanism]))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx := context.Background()
	if err := client.Ping(ctx); err != nil {
		return err
	}
	if err := client.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: []byte("record")}).FirstErr(); err != nil {
		return err
	}
	for {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		if fetches.NumRecords() > 0 {
			return client.CommitUncommittedOffsets(ctx)
		}
	}
}

func tlsConfig(certificate string) (*tls.Config, error) {
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	ca, err := os.ReadFile("ca.crt")
	config.RootCAs.AppendCertsFromPEM(ca)
	if err != nil || certificate == "" {
		return config, err
	}
	own, err := tls.LoadX509KeyPair(certificate, certificate)
	config.Certificates = []tls.Certificate{own}
	return config, err
}
