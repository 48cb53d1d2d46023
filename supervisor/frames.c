/* The frames that `attend`, and the commands that it starts, send to the agent. attend.c describes their format. */

#include "supervisor.h"

#define HEAD 5

int is_kept;

static char answer[HEAD + ANSWER_BYTES_MAX];

char *answer_payload(void) {
    return answer + HEAD;
}

void send_answer(char kind, size_t length) {
    answer[0] = kind;
    for (int at = 1; at < HEAD; at++) answer[at] = length >> 8 * (HEAD - 1 - at);
    if (write_all(1, answer, HEAD + length)) leave(0);
}

void tell_agent(int stream, const char *bytes, size_t count) {
    if (is_kept) memcpy(answer + HEAD, bytes, count), send_answer('0' + stream, count);
    else write_all(stream, bytes, count);
}

/* Report that the command has started. Write errors are ignored, because the agent may have disconnected. */
void tell_begun(void) {
    write_all(1, "B\0\0\0\0", HEAD);
}
