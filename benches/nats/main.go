// Keeps requests with records of 1 KiB in flight to a JetStream stream, and checks each acknowledgement.
//
// It speaks NATS's protocol on one blocking socket, as highwater-bench speaks Kafka's, so that no library's threads add
// latency. It prints the figures of highwater-bench's summary that the comparison reads.
package main

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"slices"
	"strconv"
	"syscall"
	"time"
)

var (
	server   = flag.String("server", "", "HOST:PORT of the stream's leader")
	subject  = flag.String("subject", "", "the stream's subject")
	inFlight = flag.Int("in-flight", 1, "requests that are not acknowledged yet")
	batch    = flag.Int("batch", 1, "records in a request")
	isAtomic = flag.Bool("atomic", false, "send atomic batches instead of fast ones")
	warmup   = flag.Duration("warmup", 0, "how long to send before measuring")
	duration = flag.Duration("duration", time.Second, "how long to measure")
	value    = make([]byte, 1024)
)

// The operations of fast batch publishing.
const (
	opStart = iota
	opAppend
	opCommit
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// The subject of each reply begins with `r.NUMBER`.
func send(out *bufio.Writer, number int) {
	for nth := 1; nth <= *batch; nth++ {
		switch {
		case *batch == 1:
			fmt.Fprintf(out, "PUB %s r.%d %d\r\n", *subject, number, len(value))
		case *isAtomic:
			reply, commit := "", ""
			if nth == *batch {
				reply, commit = fmt.Sprint(" r.", number), "Nats-Batch-Commit: 1\r\n"
			}
			head := fmt.Sprintf("NATS/1.0\r\nNats-Batch-Id: %d\r\nNats-Batch-Sequence: %d\r\n%s\r\n", number, nth, commit)
			fmt.Fprintf(out, "HPUB %s%s %d %d\r\n%s", *subject, reply, len(head), len(head)+len(value), head)
		default:
			op := opAppend
			if nth == 1 {
				op = opStart
			} else if nth == *batch {
				op = opCommit
			}
			fmt.Fprintf(out, "PUB %s r.%d.%d.fail.%d.%d.$FI %d\r\n", *subject, number, *batch, nth, op, len(value))
		}
		out.Write(value)
		out.WriteString("\r\n")
	}
}

// Reads one message. If that acknowledges a whole request, it returns the request's number.
func receive(in *bufio.Reader, out *bufio.Writer) (number int, isAcknowledged bool) {
	line, err := in.ReadSlice('\n')
	check(err)
	reply, isReply := bytes.CutPrefix(line, []byte("MSG r."))
	if !isReply {
		if bytes.HasPrefix(line, []byte("PING")) {
			out.WriteString("PONG\r\n")
		} else if !bytes.HasPrefix(line, []byte("INFO")) {
			log.Fatalf("the server said: %s", line)
		}
		return 0, false
	}
	number, err = strconv.Atoi(string(reply[:bytes.IndexAny(reply, ". \n")]))
	check(err)
	body, err := in.ReadSlice('\n')
	check(err)
	if bytes.Contains(body, []byte(`"error"`)) || bytes.Contains(body, []byte(`"gap"`)) {
		log.Fatalf("request %d was refused: %s", number, body)
	}
	return number, bytes.Contains(body, []byte(`"stream"`))
}

func main() {
	flag.Parse()
	rand.Read(value)
	connection, err := net.Dial("tcp", *server)
	check(err)
	// A copy of the socket, which Go's poller does not watch.
	polled, err := connection.(*net.TCPConn).File()
	check(err)
	descriptor, err := syscall.Dup(int(polled.Fd()))
	check(err)
	polled.Close()
	connection.Close()
	check(syscall.SetNonblock(descriptor, false))
	socket := os.NewFile(uintptr(descriptor), *server)
	in, out := bufio.NewReaderSize(socket, 1<<16), bufio.NewWriterSize(socket, 1<<17)
	out.WriteString("CONNECT {\"verbose\":false,\"pedantic\":false,\"headers\":true}\r\nSUB r.> 1\r\n")

	start := time.Now().Add(*warmup)
	end, sentAt, sent, inWindow := start.Add(*duration), map[int]time.Time{}, 0, 0
	var latencies []time.Duration
	for now := time.Now(); now.Before(end) || len(sentAt) > 0; {
		if in.Buffered() == 0 {
			for ; now.Before(end) && len(sentAt) < *inFlight; sent++ {
				sentAt[sent] = now
				send(out, sent)
			}
			check(out.Flush())
		}
		number, isAcknowledged := receive(in, out)
		now = time.Now()
		if began, isOpen := sentAt[number]; isAcknowledged && isOpen {
			delete(sentAt, number)
			if now.After(start) {
				latencies = append(latencies, now.Sub(began))
				if now.Before(end) {
					inWindow += *batch
				}
			}
		}
	}
	slices.Sort(latencies)
	micros := func(percent int) float64 { return latencies[len(latencies)*percent/100].Seconds() * 1e6 }
	check(json.NewEncoder(os.Stdout).Encode(map[string]map[string]any{
		"throughput": {"records_per_s": float64(inWindow) / duration.Seconds()},
		"latency":    {"p50_us": micros(50), "p99_us": micros(99)},
		"log_growth": {"acked": sent * *batch},
	}))
}
