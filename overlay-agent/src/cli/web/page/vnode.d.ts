// What a part of the document is to be.

export type Attributes = Record<string, string | number | boolean | null | undefined>;
export type VNode = { tag: string; attributes: Attributes; children: (VNode | string)[] };
export type Content = VNode | string | number | false | null | undefined | Content[];
