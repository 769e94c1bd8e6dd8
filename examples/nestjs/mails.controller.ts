import {
  BadRequestException,
  Body,
  Controller,
  Get,
  HttpCode,
  NotFoundException,
  Param,
  Post,
} from "@nestjs/common";
import { InvalidError, type JobState, NoSuchJobError } from "swarmmq";
import * as z from "zod";

import { Mail, MailsService } from "./mails.service.js";

@Controller("mails")
export class MailsController {
  constructor(private readonly mails: MailsService) {}

  @Post()
  @HttpCode(202)
  async send(@Body() body: unknown): Promise<{ id: string }> {
    const mail = Mail.safeParse(body);
    if (!mail.success) throw new BadRequestException(z.prettifyError(mail.error));
    const job = await this.mails.queue.send(mail.data);
    return { id: job.id };
  }

  @Get(":id")
  async show(@Param("id") id: string): Promise<{ state: JobState; result: unknown }> {
    try {
      const job = await this.mails.queue.find(id);
      const { state, result } = await job.record();
      return { state, result };
    } catch (error) {
      if (!(error instanceof NoSuchJobError || error instanceof InvalidError)) throw error;
      throw new NotFoundException("no such mail");
    }
  }
}
