// librdkafka's turn in `highwater-bench embedded --rival`: the same load, counted in the same way.
//
// Arguments: BROKERS TOPIC PARTITIONS RECORD_BYTES RATE IN_FLIGHT WARMUP_S DURATION_S SPINS READS PUBLISHER_CORE READER_CORE
// A rate of 0 is a closed loop, and core -1 is any. It prints the rows of `--json`.

#define _GNU_SOURCE
#include <librdkafka/rdkafka.h>
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>

static const int64_t SECOND = 1000000000, SPIN_NS = 100000, PATIENCE_NS = 120 * SECOND;

struct tally {
  int64_t *latencies;
  size_t count, capacity, arrivals;
  _Atomic int64_t due_ns_max;
};

static struct tally acknowledged = {.due_ns_max = -1}, consumed = {.due_ns_max = -1};
static _Atomic int64_t start_ns, end_ns, in_flight;
static atomic_bool is_over;
static int reader_core;

static void fail(const char *why) {
  fprintf(stderr, "librdkafka: %s\n", why);
  exit(1);
}

static int64_t now_ns(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * SECOND + now.tv_nsec;
}

static void pin(int core) {
  if (core < 0) return;
  cpu_set_t only;
  CPU_ZERO(&only);
  CPU_SET(core, &only);
  if (sched_setaffinity(0, sizeof only, &only)) fail("cannot pin a thread");
}

static void record(struct tally *tally, const rd_kafka_message_t *message) {
  int64_t due, now = now_ns();
  if (message->err) fail(rd_kafka_message_errstr(message));
  memcpy(&due, message->payload, sizeof due);
  if (start_ns <= due && due < end_ns) {
    if (tally->count == tally->capacity) {
      tally->capacity = tally->capacity * 2 + (1 << 20);
      if (!(tally->latencies = realloc(tally->latencies, tally->capacity * sizeof due))) fail("out of memory");
    }
    tally->latencies[tally->count++] = now - due;
  }
  tally->arrivals += start_ns <= now && now < end_ns;
  atomic_store_explicit(&tally->due_ns_max, due, memory_order_release);
}

static void on_delivery(rd_kafka_t *producer, const rd_kafka_message_t *message, void *opaque) {
  (void)producer, (void)opaque;
  record(&acknowledged, message);
  in_flight--;
}

// `settings` are keys and values in turn. A key that this version lacks is skipped.
static rd_kafka_t *open_client(rd_kafka_type_t type, const char *brokers, const char **settings) {
  char why[512];
  rd_kafka_conf_t *conf = rd_kafka_conf_new();
  rd_kafka_conf_set(conf, "bootstrap.servers", brokers, NULL, 0);
  rd_kafka_conf_set(conf, "socket.nagle.disable", "true", NULL, 0);
  for (; *settings; settings += 2)
    if (rd_kafka_conf_set(conf, settings[0], settings[1], why, sizeof why) == RD_KAFKA_CONF_INVALID) fail(why);
  if (type == RD_KAFKA_PRODUCER) rd_kafka_conf_set_dr_msg_cb(conf, on_delivery);
  rd_kafka_t *client = rd_kafka_new(type, conf, why, sizeof why);
  if (!client) fail(why);
  return client;
}

// A poll cannot end at a microsecond, so an open loop takes its acknowledgements on this thread.
static void *acknowledge(void *producer) {
  while (!is_over) rd_kafka_poll(producer, 50);
  return NULL;
}

static void *consume(void *queue) {
  pin(reader_core);
  while (!is_over) {
    rd_kafka_message_t *message = rd_kafka_consume_queue(queue, 50);
    if (!message) continue;
    record(&consumed, message);
    rd_kafka_message_destroy(message);
  }
  return NULL;
}

static void publish(rd_kafka_t *producer, rd_kafka_topic_t *topic, char *value, size_t bytes, int64_t due, int polls) {
  memcpy(value, &due, sizeof due);
  in_flight++;
  while (rd_kafka_produce(topic, 0, RD_KAFKA_MSG_F_COPY, value, bytes, NULL, 0, NULL)) {
    if (rd_kafka_last_error() != RD_KAFKA_RESP_ERR__QUEUE_FULL) fail(rd_kafka_err2str(rd_kafka_last_error()));
    polls ? rd_kafka_poll(producer, 50) : sched_yield();
  }
}

static void sleep_until(int64_t ns) {
  clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &(struct timespec){ns / SECOND, ns % SECOND}, NULL);
}

static int by_size(const void *a, const void *b) {
  return (*(const int64_t *)a > *(const int64_t *)b) - (*(const int64_t *)a < *(const int64_t *)b);
}

static void print_row(const char *name, struct tally *tally, size_t bytes) {
  static const char *names[] = {"p50_us", "p99_us", "p99_9_us", "max_us"};
  static const double shares[] = {0.5, 0.99, 0.999, 1};
  double rate = (double)tally->arrivals * SECOND / (end_ns - start_ns);
  printf("{\"name\": \"librdkafka: %s\", \"per_second\": %f, \"bytes_per_second\": %f", name, rate, rate * bytes);
  if (tally->count) {
    qsort(tally->latencies, tally->count, sizeof *tally->latencies, by_size);
    for (int at = 0; at < 4; at++)
      printf(", \"%s\": %f", names[at], tally->latencies[(size_t)(shares[at] * (tally->count - 1))] / 1e3);
  }
  printf("}");
}

int main(int count, char **words) {
  if (count != 13) fail("this program is run by `highwater-bench embedded --rival`");
  const char *brokers = words[1], *name = words[2];
  int partitions = atoi(words[3]), spins = atoi(words[9]), reads = atoi(words[10]);
  size_t bytes = atol(words[4]);
  double rate = atof(words[5]);
  int64_t in_flight_max = atol(words[6]), due = 0;
  reader_core = atoi(words[12]);
  char *value = malloc(bytes);
  if (!value) fail("out of memory");
  memset(value, 7, bytes);

  // The promises and the buffer of a `Producer`.
  const char *producing[] = {"linger.ms", "0", "enable.idempotence", "true", "queue.buffering.max.kbytes", "32768", NULL};
  rd_kafka_t *producer = open_client(RD_KAFKA_PRODUCER, brokers, producing);
  rd_kafka_topic_t *topic = rd_kafka_topic_new(producer, name, NULL);
  pthread_t acknowledger, reader;
  if (reads) {
    // By default, a consumer whose queue is full rests for a second.
    const char *consuming[] = {"fetch.queue.backoff.ms", "1", NULL};
    rd_kafka_t *consumer = open_client(RD_KAFKA_CONSUMER, brokers, consuming);
    rd_kafka_topic_t *read = rd_kafka_topic_new(consumer, name, NULL);
    rd_kafka_queue_t *queue = rd_kafka_queue_new(consumer);
    for (int at = 0; at < partitions; at++) rd_kafka_consume_start_queue(read, at, RD_KAFKA_OFFSET_END, queue);
    pthread_create(&reader, NULL, consume, queue);
  }
  for (int64_t deadline = now_ns() + PATIENCE_NS; acknowledged.due_ns_max < 0 || (reads && consumed.due_ns_max < 0);) {
    if (now_ns() > deadline) fail("no first record has arrived");
    publish(producer, topic, value, bytes, 0, 1);
    rd_kafka_flush(producer, 1000);
    sleep_until(now_ns() + SECOND / 20);
  }

  pin(atoi(words[11]));
  prctl(PR_SET_TIMERSLACK, 1);
  int64_t first_ns = now_ns();
  start_ns = first_ns + atof(words[7]) * SECOND;
  end_ns = start_ns + atof(words[8]) * SECOND;
  if (rate) {
    pthread_create(&acknowledger, NULL, acknowledge, producer);
    for (int64_t n = 0, next; (next = first_ns + n * (SECOND / rate)) < end_ns; n++) {
      if (now_ns() < next - spins * SPIN_NS) sleep_until(next - spins * SPIN_NS);
      while (now_ns() < next) sched_yield();
      publish(producer, topic, value, bytes, due = next, 0);
    }
  } else {
    for (int64_t now; (now = now_ns()) < end_ns;) {
      if (in_flight < in_flight_max)
        publish(producer, topic, value, bytes, due = now, 1);
      else
        rd_kafka_poll(producer, 50);
    }
    rd_kafka_flush(producer, PATIENCE_NS / 1000000);
  }
  for (int64_t deadline = now_ns() + PATIENCE_NS; in_flight || (reads && consumed.due_ns_max < due);) {
    if (now_ns() > deadline) fail("the last record has not arrived");
    sleep_until(now_ns() + SECOND / 100);
  }
  is_over = 1;
  if (rate) pthread_join(acknowledger, NULL);
  if (reads) pthread_join(reader, NULL);

  printf("[");
  print_row("acknowledgement", &acknowledged, bytes);
  if (reads) {
    printf(", ");
    print_row("consumer", &consumed, bytes);
  }
  printf("]\n");
}
